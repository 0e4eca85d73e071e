"""The commands name the groups of other services that they cannot check."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import anyio
import pytest
from typer.testing import CliRunner, Result

from reliamq.cli.commands import command
from reliamq.spi import ConfigurationError
from tests.core.history.reconciling import Order, Service

pytestmark = pytest.mark.usefixtures("_unhurried_history")
NOT_CHECKED = "not checked: group 'billing' of topic 'orders': "


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Service:
    """The application `shop:app`. It has handled a message, which a service that it does not know has lost."""
    anyio.run(Service(tmp_path, "billing").handle("billing").start)
    service = Service(tmp_path).handle("mail")
    anyio.run(service.send, ["a"])
    anyio.run(service.work)
    service.lose("a")

    monkeypatch.setitem(sys.modules, "shop", service)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return service


def run(name: str, *arguments: str) -> Result:
    return CliRunner().invoke(command(name), ["shop:app", *arguments], catch_exceptions=False)


def test_every_command_names_the_group_of_an_unlisted_service(shop: Service) -> None:
    reconciled = run("reconcile")
    assert "0 missing and 1 unknown" in reconciled.stdout
    assert NOT_CHECKED in reconciled.stdout
    assert (reconciled.exit_code, run("reconcile", "--strict").exit_code) == (0, 3)

    assert "billing: unknown: no known service runs the group" in run("history", "a").stdout
    assert NOT_CHECKED in run("status").stdout
    for name in ("reconcile", "status"):
        (unchecked,) = json.loads(run(name, "--json").stdout)["unchecked"]
        assert (unchecked["topic"], unchecked["group"]) == ("orders", "billing")


@pytest.mark.full
def test_strict_passes_only_with_every_service_and_a_complete_list(
    shop: Service, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.app = Service(tmp_path, services={"b": {"database": f"sqlite:///{tmp_path}/billing.db"}}).handle("mail").app
    assert [run("reconcile", "--strict", *more).exit_code for more in ([], ["--repair"], [])] == [1, 0, 0]

    monkeypatch.setattr("reliamq.brokers.groups.ListsGroups", type("Unimplemented", (), {}))
    for arguments, code in [(["reconcile"], 0), (["reconcile", "--strict"], 3), (["status"], 0), (["history", "a"], 0)]:
        done = run(*arguments)
        assert done.exit_code == code
        assert "topic 'orders': the list of groups is incomplete: backend 'embedded' does not list" in done.output


@pytest.mark.full
def test_a_forbidden_topic_does_not_hide_the_groups_of_others(shop: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.app.topic("salaries", Order)
    backend: Any = type(shop.app.backend)
    list_groups = backend.list_groups

    async def list_permitted(self: object, topics: Sequence[str]) -> object:
        if "salaries" in topics:
            raise ConfigurationError("access denied")
        return await list_groups(self, topics)

    monkeypatch.setattr(backend, "list_groups", list_permitted)
    output = run("status").stdout

    assert NOT_CHECKED in output
    assert "not checked: topic 'salaries': the list of groups is incomplete" in output
