"""The architecture page matches the source, and its examples work."""

from __future__ import annotations

import re
import textwrap
import tomllib
from pathlib import Path

import pytest

import reliamq
from tests import ROOT
from tests.support.docs import DOCS, python, titled, untitled

PAGE = "internals/architecture.md"


@pytest.mark.full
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


def packages_by_role() -> dict[str, list[str]]:
    rows = [line.partition("→")[0].split() for line in untitled(PAGE, "text", "guarantees").splitlines()]
    return {role: packages for role, *packages in rows}


def test_the_package_map_has_each_package_once_and_is_also_in_the_source() -> None:
    source = ROOT / "src/reliamq"
    packages = [path.parent.name for path in source.glob("*/__init__.py")]
    modules = [path.stem for path in source.glob("[!_]*.py")]

    assert sorted(name for names in packages_by_role().values() for name in names) == sorted(packages + modules)
    assert textwrap.indent(untitled(PAGE, "text", "guarantees"), "    ") in reliamq.__doc__


def test_an_import_contract_separates_the_guarantees_and_the_features_of_the_map() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["importlinter"]["contracts"]
    [layers] = [contract["layers"] for contract in contracts if contract.get("containers") == ["reliamq"]]
    roles = packages_by_role()

    below_features = layers[layers.index(" | ".join(roles["features"])) + 1 :]
    assert {*roles["guarantees"], "monitoring"} <= set(" | ".join(below_features).split(" | "))


def test_the_modules_on_the_page_exist() -> None:
    paths = re.findall(r"(?:\w+/)+\w+\.py", (DOCS / PAGE).read_text("utf-8"))

    assert paths
    assert [path for path in paths if not (ROOT / "src/reliamq" / path).is_file()] == []
