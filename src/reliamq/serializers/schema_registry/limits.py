"""Limits the size of a schema and of its tree of references."""

from __future__ import annotations

from collections.abc import Callable

from reliamq.serializers.schema_registry.contract import Schema, SchemaRejected

__all__ = ["MAX_DEPTH", "MAX_REFERENCES", "MAX_SCHEMA_BYTES", "Budget", "check_limits"]

MAX_SCHEMA_BYTES = 4 * 1024 * 1024
"""The total size of a schema and its distinct references."""
MAX_DEPTH = 20
MAX_REFERENCES = 1000
"""A schema counts once for each path that leads to it, which bounds the work of code that walks the tree."""


class Budget:
    """Counts the schemas of one tree as they are visited.

    Args:
        error: Creates the exception to raise from the description of an exceeded limit.
    """

    def __init__(self, error: Callable[[str], Exception]) -> None:
        self._error = error
        self._texts: set[str] = set()
        self._bytes = 0
        self._references = 0

    def add_text(self, text: str) -> None:
        """Count the definition of a schema."""
        if text not in self._texts:
            self._texts.add(text)
            self._bytes += len(text.encode(errors="replace"))
        if self._bytes > MAX_SCHEMA_BYTES:
            raise self._error(f"is larger than {MAX_SCHEMA_BYTES >> 20} MiB, including its references")

    def add_reference(self, depth: int) -> None:
        """Count a reference. The direct references of the root have depth 1."""
        self._references += 1
        if depth > MAX_DEPTH:
            raise self._error(f"has references that are circular, or nested more than {MAX_DEPTH} deep")
        if self._references > MAX_REFERENCES:
            raise self._error(f"has more than {MAX_REFERENCES} direct and indirect references")


def check_limits(subject: str, schema: Schema) -> None:
    """Raise `SchemaRejected` if one of the application's schemas is past a limit."""
    budget = Budget(lambda problem: SchemaRejected(f"the schema for subject '{subject}' {problem}; simplify it"))

    def visit(current: Schema, depth: int) -> None:
        budget.add_text(current.text)
        for reference in current.references:
            budget.add_reference(depth + 1)
            visit(reference.schema, depth + 1)

    visit(schema, 0)
