"""The released source comes from git."""

from __future__ import annotations

import pytest

from tests.system.upgrade import released


@pytest.mark.full("upgrade")
def test_the_error_for_a_shallow_clone_names_the_fix() -> None:
    with pytest.raises(RuntimeError, match="git fetch --unshallow"):
        released.environment("0" * 40)
