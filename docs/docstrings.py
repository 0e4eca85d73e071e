"""Turns this project's docstrings into Markdown for the API reference.

A docstring says what a parameter or an attribute is in a line of its own, ``name: what it is``.  Markdown would run
such lines together, so each becomes an item of a list, and "Raises …" and "Returns …" become paragraphs.
"""

from __future__ import annotations

import re
from typing import Any

import griffe

ROLE = re.compile(r":\w+:`~?([^`]+)`")
NAMES = r"(``[^`]+``|[a-z_]\w*)(, (``[^`]+``|[a-z_]\w*))*"
NAMED = re.compile(rf"(?P<names>{NAMES}): (?P<text>.*)")
IN_ONE_LINE = re.compile(rf"(?<=\.)  (?={NAMES}: )")
OF_ITS_OWN = re.compile(r"(Raises|Returns|Cancelled|Confirmation|Rejection|InDoubt)\b")


def to_markdown(text: str) -> str:
    """Return the docstring with lists and paragraphs where a reader of the source sees them."""
    lines: list[str] = []
    in_list = False
    for line in IN_ONE_LINE.sub("\n", ROLE.sub(r"``\1``", text)).splitlines():
        content = line.strip()
        if (named := NAMED.fullmatch(content)) and not line.startswith(" " * 8):
            lines += ["", f"- **{named['names'].replace('``', '')}**: {named['text']}"]
            in_list = True
        elif OF_ITS_OWN.match(content) and not line.startswith(" "):
            lines += ["", content]
            in_list = False
        else:
            in_list = in_list and line.startswith(" ")
            lines.append(f"    {content}" if in_list else line)
    return "\n".join(lines)


class Docstrings(griffe.Extension):
    """Rewrites every docstring that is loaded."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Let a class with the decorator ``value`` count as a dataclass, so that its fields are shown."""
        for decorator in cls.decorators:
            if str(decorator.value) == "value":
                decorator.value = griffe.ExprName("dataclasses.dataclass")

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Called for each module, class, function and attribute."""
        if obj.docstring is not None:
            obj.docstring.value = to_markdown(obj.docstring.value)
