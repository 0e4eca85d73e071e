"""Selects the tests of an optional capability."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest

from reliamq.spi import Backend


def require[Capability](backend: Backend, protocol: Callable[..., Capability]) -> Capability:
    """Return the backend if it implements a protocol, and otherwise skip the test."""
    if not isinstance(backend, cast(type, protocol)):  # type checkers do not accept a protocol as a `type[...]`
        pytest.skip(f"{backend.name} does not implement {protocol.__name__}")
    return cast(Capability, backend)
