"""A release is rolled back after one of its groups was renamed or removed."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from reliamq import GroupSpec
from reliamq.group_catalog import tags
from reliamq.operations.groups import transfer
from tests.core.history.reconciling import Service
from tests.integrations.cli.grouping import handled, reliamq, settle_dead_letter
from tests.integrations.cli.rolling_back import (
    Release,
    advice_of,
    command_in,
    follow,
    rename,
    roll_back_a_removal,
    roll_back_a_rename,
)
from tests.integrations.ui.conftest import operator_client, poll_page
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "RECEIVE_WAIT", timedelta(milliseconds=20))
    monkeypatch.setattr("reliamq.deployment.registry.watcher.POLL_SECONDS", 0.5)


@pytest.fixture
def release(tmp_path: Path) -> Release:
    return lambda group: Service(tmp_path).handle(group)


async def refusal_of(service: Service, group: str) -> str:
    return (await reliamq(service, f"resume {group}", code=2)).stderr


async def test_the_old_name_waits_until_the_group_is_renamed_back(release, caplog) -> None:
    await roll_back_a_rename(release, caplog)


@pytest.mark.full
@pytest.mark.parametrize("start", ["earliest", "latest"])
async def test_a_rename_is_rolled_back_without_a_database(tmp_path, caplog, start) -> None:
    def release(group: str) -> Service:
        return Service(tmp_path, database=None, groups=[GroupSpec(group, start)]).handle(group, effects="repeatable")

    await roll_back_a_rename(release, caplog)


@pytest.mark.full
async def test_rolling_forward_needs_no_command_and_the_next_rollback_waits_too(release) -> None:
    await rename(release)
    old = release("old")
    async with old.running(old.app.run_worker):
        await advice_of(old)

    new = release("new")
    await new.work()
    assert (handled(old), handled(new)) == ([], ["3"])

    (finding,) = (await new.app.status()).findings
    await follow(new, finding)
    assert (await new.app.status()).findings == ()
    assert command_in(await refusal_of(old, "old")) == "groups rename new old"


@pytest.mark.full
async def test_the_advice_has_the_latest_of_several_names(release) -> None:
    await rename(release)
    await reliamq(release("newest"), "groups rename new newest --yes")

    old = release("old")
    assert "was renamed, not removed" in (await reliamq(old, "groups restore old --yes", code=2)).stderr
    await follow(old, await refusal_of(old, "old"))
    await old.work()
    assert handled(old) == ["3"]
    assert command_in(await refusal_of(release("new"), "new")) == "groups rename old new"


@pytest.mark.full
async def test_the_pause_alone_keeps_the_old_name_waiting(release) -> None:
    """Version 0.3 leaves no more than that, and neither does a wiped broker."""
    await rename(release)
    old = release("old")
    async with old.app.backend.metadata() as metadata:
        for name in await metadata.read():
            await metadata.delete(name)

    await old.start()
    assert "groups rename MODULE:APP NEW old" in await refusal_of(old, "old")
    await reliamq(old, "groups rename new old --yes")
    await old.work()
    assert handled(old) == ["3"]


@pytest.mark.full
async def test_a_pause_that_a_restore_has_brought_back_can_be_resumed(release) -> None:
    await rename(release)
    new = release("new")
    await new.app.pause("new", by="reliamq groups rename")

    (finding,) = (await new.app.status()).findings
    await reliamq(new, command_in(finding))
    await new.work()
    assert handled(new) == ["3"]


@pytest.mark.full
async def test_the_old_name_can_become_a_second_group(release) -> None:
    await rename(release)
    both = release("new").handle("old")
    await follow(both, await refusal_of(both, "old"))

    await both.send(["4"])
    await both.work()
    assert sorted(both.effects) == [("new", "3"), ("new", "4"), ("old", "4")]


@pytest.mark.full
async def test_a_publisher_with_the_old_name_is_reported_and_keeps_publishing(release, tmp_path) -> None:
    await rename(release)
    publisher = Service(tmp_path, "web", groups=["old"], services={"shop": {"database": release("new").database}})
    await publisher.send(["4"])

    (finding,) = (await publisher.app.status()).findings
    assert finding.fix == "Replace it with 'new' in the topic's groups="
    new = release("new")
    await new.work()
    assert handled(new) == ["3", "4"]
    await reliamq(publisher, "reconcile --strict")


@pytest.mark.full
async def test_a_removed_group_waits_until_it_is_restored(release, caplog) -> None:
    await roll_back_a_removal(release, caplog)


@pytest.mark.full
@pytest.mark.parametrize(
    ("effects", "start"), [("repeatable", "earliest"), ("transaction", "latest"), ("transaction", "earliest")]
)
async def test_a_restored_group_gets_only_what_it_has_not_settled(tmp_path, effects, start) -> None:
    old = Service(tmp_path, groups=[GroupSpec("audit", start)]).handle("audit", effects=effects)
    old.rejected.add("dropped")
    await old.send(["1", "dropped"])
    await old.work()
    await settle_dead_letter(old, "drop", "dropped")
    old.rejected.clear()

    after = Service(tmp_path).handle("billing")
    await reliamq(after, "groups remove audit --yes")
    await after.send(["2"])
    await old.send(["3"])

    assert "would be restored" in (await reliamq(old, "groups restore audit --dry-run")).stdout
    await follow(old, await refusal_of(old, "audit"))
    assert "nothing to restore" in (await reliamq(old, "groups restore audit --yes")).stdout
    await old.work()
    assert handled(old) == ["1", "2", "3"]


@pytest.mark.full
async def test_a_group_that_was_renamed_and_then_removed_comes_back_in_two_steps(release) -> None:
    await rename(release)
    await reliamq(release("billing"), "groups remove new --yes")

    old = release("old")
    await old.send(["4"])
    for command in ("groups rename new old", "groups restore old"):
        assert command_in(await refusal_of(old, "old")) == command
        await reliamq(old, f"{command} --yes")

    await old.work()
    assert handled(old) == ["3", "4"]


@pytest.mark.full
async def test_the_dashboard_shows_the_command_and_refuses_to_resume(release) -> None:
    await rename(release)
    old = release("old")
    assert "receives none of its messages" in (await reliamq(old, "status --max-age 1h", code=1)).stderr

    async with operator_client(old.app) as client:
        overview = await poll_page(client, "/", lambda page: page["deployment"])
        response = await client.post("/resume", json={"group": "old"})

    assert response.status_code == 400
    assert command_in(response.text) == command_in(overview["deployment"]) == "groups rename new old"


@pytest.mark.full
@pytest.mark.usefixtures("_short_extended_lease")
async def test_a_migration_keeps_the_record_of_a_rename(release, tmp_path) -> None:
    await rename(release)
    url = f"embedded:///{tmp_path}/next.db"
    brokers = {"broker": url, "previous_broker": f"embedded:///{tmp_path}/broker.db"}
    assert "Deploy 'new' again" in await refusal_of(Service(tmp_path, **brokers).handle("old"), "old")

    async def has_moved() -> bool:
        return (await new.app.status()).migration.is_complete

    new = Service(tmp_path, **brokers).handle("new")
    async with new.running(new.app.run_worker):
        await eventually(has_moved, 180)

    assert command_in(await refusal_of(Service(tmp_path, broker=url).handle("old"), "old")) == "groups rename new old"


@pytest.mark.full
async def test_a_group_that_version_0_3_has_renamed_back_does_not_wait(release, monkeypatch) -> None:
    await rename(release)
    old = release("old")
    monkeypatch.setattr("reliamq.operations.groups.rename.change_retirements", AsyncMock())
    await reliamq(old, "groups rename new old --yes")
    await tags.change_tags(old.app.backend, "orders", lambda stored: stored.recorded.clear())

    await old.work()
    assert handled(old) == ["3"]
    assert "it was renamed" in await refusal_of(release("new"), "new")


@pytest.mark.full
@pytest.mark.parametrize("has_started", [True, False])
async def test_what_the_broker_lacks_for_a_restored_group_is_missing_until_a_repair(
    tmp_path, monkeypatch, has_started
) -> None:
    monkeypatch.setattr("reliamq.history.tracking.groups.MARGIN_SECONDS", 0.0)
    old = Service(tmp_path, groups=[GroupSpec("audit", "latest")]).handle("audit").handle("billing")
    await old.send(["1"])
    await old.work()

    after = Service(tmp_path).handle("billing")
    await reliamq(after, "groups remove audit --yes")
    await after.send(["2"])
    await after.work()
    after.lose("2")

    if has_started:
        await old.start()
    await reliamq(old, "groups restore audit --yes")
    await old.work()
    assert await old.counts("audit") == {"handled": 1, "missing": 1}

    await reliamq(old, "reconcile --repair")
    await old.work()
    assert await old.counts("audit") == {"handled": 2}
