"""The architecture page matches the source, and its examples work."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.docs import DOCS, python, titled, untitled

PAGE = "internals/architecture.md"


@pytest.mark.parametrize(("program", "first_word"), [("zlib_transform.py", "received"), ("ack_counter.py", "handling")])
def test_an_example_is_one_file_that_prints_what_the_page_shows(program: str, first_word: str, tmp_path: Path) -> None:
    (tmp_path / program).write_text(titled(PAGE, program))

    assert python(tmp_path, program) == untitled(PAGE, "text", first_word)


def test_the_layers_are_those_of_the_import_contract() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract.get("containers") == ["reliamq"]]

    section = (DOCS / PAGE).read_text("utf-8").partition("## Layers")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.+?`) \|", section, re.M)

    assert [re.findall(r"\w+", row) for row in rows] == [re.findall(r"\w+", layer) for layer in layers]


@pytest.mark.parametrize("page", [PAGE, "internals/life-of-a-message.md"])
def test_the_modules_on_a_page_exist(page: str) -> None:
    paths = re.findall(r"\w+/\w+\.py", (DOCS / page).read_text("utf-8"))

    assert paths
    assert [path for path in paths if not (ROOT / "src/reliamq" / path).is_file()] == []
