"""What the installed frameworks support. `make oldest` runs these tests with old versions."""

import inspect
from typing import Annotated, TypeVar

import fastapi
import litestar.di
import litestar.params
import pytest

T = TypeVar("T")

NamedDependency = getattr(litestar.di, "NamedDependency", Annotated[T, "dependency"])
FromPath = getattr(litestar.params, "FromPath", Annotated[T, "path"])

HAS_REQUEST_SESSIONS = tuple(map(int, fastapi.__version__.split(".")[:2])) >= (0, 123)
needs_request_sessions = pytest.mark.skipif(not HAS_REQUEST_SESSIONS, reason="`Session` needs FastAPI 0.123")
needs_dependency_limits = pytest.mark.skipif(
    "max_concurrency" not in inspect.signature(fastapi.Depends).parameters, reason="this FastAPI has no such limits"
)
