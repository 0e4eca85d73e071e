"""Says what to install when a web framework is missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["needing_extra"]


@contextmanager
def needing_extra(name: str) -> Iterator[None]:
    """Name the extra to install if the block cannot import a framework.  name: that of its module and of its extra."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != name:
            raise
        raise ModuleNotFoundError(
            f"reliamq.{name} needs {name}; run: pip install 'reliamq[{name}]'", name=name
        ) from error
