"""Compares installed libraries with the bounds of reliamq's extras, which it reads from the package metadata.

An installer applies those bounds only if the extra is named, but an application often has the library already. A
version outside the bounds may still work. It is therefore logged, and becomes an error only if an import fails.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib.metadata import distributions

from reliamq.spi import ConfigurationError, MissingExtra

__all__ = ["OutdatedLibrary", "explain_outdated", "refuse_outdated", "release_of", "warn_about_versions"]

logger = logging.getLogger("reliamq")

_REQUIREMENT = re.compile(r"(?P<text>(?P<name>[\w.-]+)[^;]*); *extra == ['\"](?P<extra>[\w-]+)['\"]")
_BOUND = re.compile(r"(>=|<) *([\d.]+)")
_RELEASE = re.compile(r"\d+(\.\d+)*")


class OutdatedLibrary(MissingExtra):
    """A library is older than reliamq requires."""

    def __init__(self, user: str, library: str, installed: str, floor: str, install: str) -> None:
        super().__init__(user, library, install)
        self.args = (f"'{user}' needs {library} {floor} or newer, but {installed} is installed; run: {install}",)


@dataclass(frozen=True, slots=True)
class _Requirement:
    extra: str
    library: str
    install: str
    floor: str | None
    ceiling: str | None

    def is_above(self, version: str) -> bool:
        return self.floor is not None and release_of(version) < release_of(self.floor)

    def is_below(self, version: str) -> bool:
        return self.ceiling is not None and release_of(version) >= release_of(self.ceiling)


def release_of(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version, for comparisons. `5.2`, `5.2.0` and `5.2.0rc1` are equal."""
    release = _RELEASE.match(version)
    numbers = [] if release is None else [int(number) for number in release[0].split(".")]
    while numbers and not numbers[-1]:
        numbers.pop()
    return tuple(numbers)


def refuse_outdated(extra: str, library: str | None = None) -> None:
    """Raise `OutdatedLibrary` if a library of an extra, or only the named one, is too old."""
    if (outdated := _find_outdated(extra, library)) is not None:
        raise outdated


@contextmanager
def explain_outdated(extra: str) -> Iterator[None]:
    """Raise `OutdatedLibrary` if the imports in the block fail while a library of the extra is too old."""
    try:
        yield
    except Exception as error:
        is_absent = isinstance(error, ModuleNotFoundError) and "." not in (error.name or "")
        if is_absent or isinstance(error, ConfigurationError) or (outdated := _find_outdated(extra, None)) is None:
            raise
        raise outdated from error


def warn_about_versions(extra: str, library: str | None = None) -> None:
    """Log each library of an extra, or only the named one, that is outside its bounds. Each is logged once."""
    for requirement, version in _installed(extra, library):
        if requirement.is_above(version):
            _warn_once(requirement, version, f"needs {requirement.floor} or newer")
        elif requirement.is_below(version):
            _warn_once(requirement, version, f"supports only versions before {requirement.ceiling}")


@cache
def _warn_once(requirement: _Requirement, version: str, bound: str) -> None:
    text = "%s %s is installed, but reliamq %s, so its guarantees may not hold; run: %s"
    logger.warning(text, requirement.library, version, bound, requirement.install)


def _find_outdated(extra: str, library: str | None) -> OutdatedLibrary | None:
    for requirement, version in _installed(extra, library):
        if requirement.is_above(version):
            return OutdatedLibrary(extra, requirement.library, version, str(requirement.floor), requirement.install)
    return None


def _installed(extra: str, library: str | None) -> Iterator[tuple[_Requirement, str]]:
    """Yield each matching requirement whose library is installed, with the installed version."""
    path = tuple(sys.path)
    for requirement in _requirements(path):
        is_wanted = requirement.extra == extra and library in (None, requirement.library)
        if is_wanted and (version := _version(requirement.library, path)):
            yield requirement, version


@cache
def _version(library: str, _path: tuple[str, ...]) -> str | None:
    """`_path` is part of the cache key, so a new `sys.path` reads the metadata again."""
    return next((distribution.version for distribution in distributions(name=library)), None)


@lru_cache(maxsize=1)
def _requirements(_path: tuple[str, ...]) -> Sequence[_Requirement]:
    """Return the requirements of all extras. There are none if reliamq runs without its metadata."""
    lines = next((distribution.requires for distribution in distributions(name="reliamq")), None)

    found = []
    for match in filter(None, map(_REQUIREMENT.fullmatch, lines or ())):
        bounds = dict(_BOUND.findall(match["text"]))
        install = f"pip install '{match['text']}'"
        found.append(_Requirement(match["extra"], match["name"], install, bounds.get(">="), bounds.get("<")))
    return found
