"""The released source comes from git."""

from __future__ import annotations

import pytest

from tests.system.upgrade import released


def test_a_clone_without_the_released_commit_is_told_how_to_get_it() -> None:
    with pytest.raises(RuntimeError, match="git fetch --unshallow"):
        released.environment("0" * 40)
