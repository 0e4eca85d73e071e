"""Names that no other test uses in the shared registry."""

from __future__ import annotations

import uuid

import pytest

from tests.support.django_fixtures import project as project


@pytest.fixture
def name() -> str:
    """A name that is valid for topics, subjects and Avro namespaces."""
    return f"test{uuid.uuid4().hex}"
