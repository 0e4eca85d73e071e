"""Lets a test of a migration run without the two minutes for which its start waits."""

import pytest

from reliamq.deployment.migration import barrier
from reliamq.deployment.registry import watcher

SHORTENED_SECONDS = 20.0


def shorten_extended_lease(patch: pytest.MonkeyPatch, seconds: float = SHORTENED_SECONDS) -> None:
    """Change the lease of publishers and the wait of coordinators. All processes of a test must do so."""
    for module in (watcher, barrier):
        patch.setattr(module, "EXTENDED_LEASE_SECONDS", seconds)
