"""Matches the names in variables with the entries that code and files define, such as `[services.order-ledger]`.

A variable's name has neither case nor hyphens, so `RELIAMQ_SERVICES__ORDER_LEDGER__TOKEN` belongs to that entry.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from reliamq.spi import ConfigurationError

__all__ = ["as_in_variable", "with_defined_names"]

NAMED_LEVELS = {"services": (1,), "backends": (1, 3)}
"""The depths at which a setting has free names. `brokers` and `object_store.options` have only one spelling."""


def as_in_variable(name: str) -> str:
    """Return a name as it is read from a variable."""
    return re.sub(r"[\W_]+", "_", name.lower())


def with_defined_names(
    values: Mapping[str, Any], others: Sequence[Mapping[str, Any]], path: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Return the values of variables, with each entry named as in the other sources.

    Raises:
        ConfigurationError: A name fits several entries.
    """
    has_free_names = bool(path) and len(path) in NAMED_LEVELS.get(path[0], ())
    renamed = {}
    for written, value in values.items():
        name = _find_name(written, others, path) if has_free_names else written
        if name != written and (name in values or name in renamed):
            raise ConfigurationError(f"variables spell '{'.'.join((*path, name))}' in two ways; use only one of them")

        tables = [other[name] for other in others if isinstance(other.get(name), Mapping)]
        renamed[name] = with_defined_names(value, tables, (*path, name)) if isinstance(value, Mapping) else value
    return renamed


def _find_name(written: str, others: Sequence[Mapping[str, Any]], path: tuple[str, ...]) -> str:
    names = {name for other in others for name in map(str, other) if as_in_variable(name) == as_in_variable(written)}
    if not names or written in names:
        return written

    if len(names) > 1:
        entries = " and ".join(f"'{'.'.join((*path, name))}'" for name in sorted(names))
        raise ConfigurationError(f"{written.upper()} in the name of a variable fits {entries}; rename one of them")
    return names.pop()
