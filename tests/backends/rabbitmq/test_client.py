"""Lists the private names of aiormq that reliamq uses, so that an upgrade cannot break them unnoticed."""

from __future__ import annotations

import ast
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from aiormq.channel import Channel
from aiormq.connection import Connection
from packaging.requirements import Requirement

import reliamq_rabbitmq

PYPROJECT = Path(__file__).parents[3] / "pyproject.toml"
USED = {
    "_close_locally",
    "_get_frame",
    "_on_cancel_frame",
    "_on_close_frame",
    "_on_confirm_frame",
    "_on_deliver_frame",
    "_on_return_frame",
}
CLIENT_PRIVATE_NAMES = {name for part in (Channel, Connection) for name in dir(part) if name.startswith("_")}


def private_names(path: Path) -> set[str]:
    """Return the client's private names that a module reads, calls or overrides."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    read = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    defined = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    return {name for name in (read | defined) & CLIENT_PRIVATE_NAMES if not name.endswith("__")}


def test_only_the_channel_module_uses_private_names_of_the_client() -> None:
    modules = Path(reliamq_rabbitmq.__file__).parent.rglob("*.py")
    assert {path.name: names for path in modules if (names := private_names(path))} == {"channel.py": USED}


@pytest.mark.parametrize("name", ["aio-pika", "aiormq", "pamqp"])
def test_each_client_library_has_an_upper_bound_that_the_tested_version_satisfies(name: str) -> None:
    extra = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]["optional-dependencies"]["rabbitmq"]

    (specifier,) = [requirement.specifier for requirement in map(Requirement, extra) if requirement.name == name]

    assert "<" in {clause.operator for clause in specifier}
    assert specifier.contains(version(name), prereleases=True)
