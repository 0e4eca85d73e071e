"""Every numbered promise has code and a test."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache

from tests import ROOT

KIT = ROOT / "src" / "reliamq" / "testing"
NUMBERS = re.compile(r"\b([PSCOIGM])(\d{1,2})(?:\s*[–-]\s*(?:[PSCOIGM])?(\d{1,2}))?\b")  # C1, O2–O5
PAGE = (ROOT / "docs" / "reference" / "promises.md").read_text("utf-8")
ANCHORS: Mapping[str, str] = dict(re.findall(r"^- \*\*(\w+)\*\*\{#(\w+)\} ", PAGE, re.MULTILINE))
"""The anchor of each promise that the page states."""
PROMISES = set(ANCHORS)


def numbers_in(text: str) -> Iterator[str]:
    """All promises that a text names, ranges spelt out."""
    for letter, first, last in NUMBERS.findall(text):
        for number in range(int(first), int(last or first) + 1):
            yield f"{letter}{number}"


@cache
def checks_by_promise() -> Mapping[str, set[str]]:
    """The names of the tests that name a promise: in their docstring or marker, or in their module's docstring."""
    named = defaultdict[str, set[str]](set)
    for path in [*(ROOT / "tests").rglob("test_*.py"), *(KIT / "conformance").rglob("*.py")]:
        source = path.read_text("utf-8")
        if not NUMBERS.search(source):
            continue

        tree = ast.parse(source)
        module_docstring = ast.get_docstring(tree) or ""
        for node in tree.body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
                text = " ".join(
                    [module_docstring, ast.get_docstring(node) or "", *map(ast.unparse, node.decorator_list)]
                )
                for promise in numbers_in(text):
                    named[promise].add(node.name)
    return named


def test_the_page_has_every_promise_that_the_source_names() -> None:
    code = [path.read_text("utf-8") for path in (ROOT / "src").rglob("*.py") if KIT not in path.parents]

    assert set(numbers_in(" ".join(code))) == PROMISES


def test_every_promise_has_a_test_and_no_test_names_another() -> None:
    assert set(checks_by_promise()) == PROMISES


def test_every_promise_is_stated_under_an_anchor_with_its_number() -> None:
    assert {promise: promise.lower() for promise in PROMISES} == ANCHORS
