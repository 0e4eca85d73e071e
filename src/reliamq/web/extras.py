"""Reports what to install when a web framework is missing or too old."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.runtime.requirements import OutdatedLibrary, explain_outdated, warn_about_versions

__all__ = ["requires_extra"]


@contextmanager
def requires_extra(name: str) -> Iterator[None]:
    """Add an installation hint to the error if the block cannot import a framework. Log an unsupported version.

    Args:
        name: The framework's top-level module, which is also the name of the extra.
    """
    try:
        with explain_outdated(name):
            yield
    except OutdatedLibrary as error:
        raise ImportError(str(error), name=name) from error
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != name:
            raise
        raise ModuleNotFoundError(
            f"reliamq.{name} needs {name}; run: pip install 'reliamq[{name}]'", name=name
        ) from error

    warn_about_versions(name)
