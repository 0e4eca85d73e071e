"""`reliamq groups list` and `reliamq groups remove`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from reliamq import Reliamq
from tests.core.history.reconciling import Service
from tests.integrations.cli.conftest import Run
from tests.integrations.cli.grouping import dead_letters, reliamq
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]


async def listed(app: Reliamq | Service) -> dict[str, dict[str, Any]]:
    result = json.loads((await reliamq(app, "groups list --json")).stdout)
    assert result["incomplete"] == []
    return {entry["group"]: entry for entry in result["groups"]}


async def retire_audit(folder: Path) -> Service:
    """Return a release without the group `audit`, which has a dead letter and 40 pending messages."""
    before = Service(folder).handle("billing").handle("audit")
    before.rejected.add("dead")
    await before.send(["dead"])
    await before.work()

    after = Service(folder).handle("billing")
    await after.send(f"m{number}" for number in range(40))
    await after.work()
    return after


@pytest.mark.full
async def test_list_shows_own_retired_and_other_groups(tmp_path: Path) -> None:
    await Service(tmp_path, "mail").handle("mail").start()
    shop = await retire_audit(tmp_path)

    groups = await listed(shop)
    assert {name: (entry["lag"], entry["dead_letters"], entry["consumers"]) for name, entry in groups.items()} == {
        "audit": (40, 1, 0),
        "billing": (0, 1, 0),
        "mail": (41, 0, 0),
    }
    assert groups["billing"]["declared"]
    assert groups["billing"]["run_by"]
    assert groups["mail"]["note"] == "no known service runs it"
    assert "orders\taudit\t40\t1\t0\t" in (await reliamq(shop, "groups list")).stdout


@pytest.mark.full
async def test_list_says_when_it_is_incomplete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = Service(tmp_path).handle("billing")
    await shop.start()
    monkeypatch.setattr("reliamq.brokers.groups.ListsGroups", type("Unimplemented", (), {}))

    result = await reliamq(shop, "groups list")
    assert "orders\tbilling\t0" in result.stdout
    assert "the list is incomplete: topic 'orders' may have more groups" in result.stderr


@pytest.mark.full
async def test_a_retired_group_is_removed_for_good_and_is_not_reconciled(tmp_path: Path) -> None:
    shop = await retire_audit(tmp_path)

    shown = await reliamq(shop, "groups remove audit --dry-run")
    assert "topic 'orders': 40 pending messages, of which 0 wait for a retry; 1 dead letters" in shown.stdout
    await reliamq(shop, "groups remove audit", input="n\n", code=1)
    assert (await listed(shop))["audit"]["lag"] == 40

    await reliamq(shop, "groups remove audit", input="y\n")
    assert await dead_letters(shop) == [("billing", "dead")]

    await shop.send(["later"])
    await shop.work()
    assert list(await listed(shop)) == ["billing"]
    result = await shop.app.reconcile()
    assert [(totals.group, totals.missing, totals.unknown) for totals in result.groups] == [("billing", 0, 0)]

    shop.wipe()
    restarted = Service(tmp_path).handle("billing")
    await restarted.start()
    assert list(await listed(restarted)) == ["billing"]


async def test_remove_refuses_live_consumers_and_unknown_groups(tmp_path: Path) -> None:
    worker = Service(tmp_path).handle("billing")
    operator = Service(tmp_path).handle("billing")

    async def has_joined() -> bool:
        return any(group.members for group in (await worker.app.status()).groups or ())

    async with worker.running(worker.app.run_worker):
        await eventually(has_joined)
        refusal = (await reliamq(operator, "groups remove billing --yes", code=2)).stderr

    assert "has live consumers" in refusal
    assert "still declares group 'billing'" in refusal
    assert "there is no group 'biling'" in (await reliamq(operator, "groups remove biling --yes", code=2)).stderr
    assert "\x1b" not in (await reliamq(operator, "groups remove \x1b[2J --yes", code=2)).output
    assert "still declares" in (await reliamq(operator, "groups remove billing --yes")).stderr


@pytest.mark.full
async def test_the_group_of_a_former_topic_can_be_removed(tmp_path: Path) -> None:
    before = Service(tmp_path).handle("billing")
    before.rejected.add("dead")
    await before.send(["dead"])
    await before.work()
    after = Reliamq(before.app.settings)

    assert "does not declare the topic" in (await listed(after))["billing"]["note"]
    await reliamq(after, "groups remove billing --topic orders --keep-dead-letters --yes")
    assert await listed(after) == {}
    assert await dead_letters(before) == [("billing", "dead")]


@pytest.mark.full
@pytest.mark.usefixtures("initialized")
def test_the_application_can_come_from_the_settings(run: Run) -> None:
    done = run("groups", "remove", "g", "--yes", env={"RELIAMQ_APP": "orders:app"})

    assert done.returncode == 0, done.stderr
    assert "not on the broker" in run("groups", "list", "orders:app").stdout
