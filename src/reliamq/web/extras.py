"""Reports which extra to install when a web framework is missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["requires_extra"]


@contextmanager
def requires_extra(name: str) -> Iterator[None]:
    """Add an installation hint to the error if the block cannot import a framework.

    Args:
        name: The framework's top-level module, which is also the name of the extra.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != name:
            raise
        raise ModuleNotFoundError(
            f"reliamq.{name} needs {name}; run: pip install 'reliamq[{name}]'", name=name
        ) from error
