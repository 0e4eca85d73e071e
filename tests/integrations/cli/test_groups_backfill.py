"""`reliamq groups backfill`, from the embedded broker's log and from the outbox."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from reliamq import GroupSpec, Tenant
from reliamq.operations.groups import past_messages, transfer
from reliamq.spi import BrokerUnavailable
from tests.core.history.reconciling import Refund, Service
from tests.integrations.cli.grouping import handled, reliamq, settle_dead_letter, without_log
from tests.support.tenants import sql

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
BACKFILL = "groups backfill late --since 1h --yes"


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "RECEIVE_WAIT", timedelta(milliseconds=20))


async def add_late_group(folder: Path, effects: str = "transaction", **options: Any) -> Service:
    """Return a release with the group `late`, which has missed `a`, `b` and `c`."""
    before = Service(folder, **options).handle("billing", effects="repeatable")
    await before.send(["a", "b", "c"], tenant="acme" if options else None)
    await before.send(["refund"], Refund(), tenant="acme" if options else None)
    await before.work()

    after = Service(folder, groups=[GroupSpec("late", start="latest")], **options)
    await after.handle("billing", effects="repeatable").handle("late", effects=effects).start()
    return after


@pytest.mark.parametrize(
    ("option", "source"),
    [("", "the broker's log"), pytest.param("--from-outbox", "the outbox", marks=pytest.mark.full)],
)
async def test_a_group_gets_only_what_it_has_not_settled(tmp_path: Path, option: str, source: str) -> None:
    shop = await add_late_group(tmp_path)
    shop.rejected |= {"dead", "dropped"}
    await shop.send(["handled", "dead", "dropped"])
    await shop.work()
    await settle_dead_letter(shop, "drop", "dropped")
    shop.rejected.clear()
    shop.effects.clear()

    shown = (await reliamq(shop, f"{BACKFILL} {option} --dry-run")).stdout
    assert f"{source} goes back to 20" in shown
    assert "3 to send, 1 dead, 1 dropped, 1 handled, 1 skipped" in shown
    await reliamq(shop, f"groups backfill late --since 1h {option}", input="n\n", code=1)

    assert "3 messages sent" in (await reliamq(shop, f"{BACKFILL} {option}")).stdout
    await shop.work()
    assert shop.effects == [("late", "a"), ("late", "b"), ("late", "c")]

    assert "0 messages sent" in (await reliamq(shop, f"{BACKFILL} {option}")).stdout
    assert "backfill" not in (await reliamq(shop, "groups list")).stdout


@pytest.mark.full
async def test_a_repeatable_handler_needs_a_confirmation(tmp_path: Path) -> None:
    shop = await add_late_group(tmp_path, "repeatable")
    until = datetime.now(UTC).isoformat()
    await shop.send(["handled"])
    await shop.work()
    shop.effects.clear()

    assert "4 messages could take effect twice" in (await reliamq(shop, BACKFILL, code=1)).stderr
    await reliamq(shop, f"{BACKFILL} --until {until} --allow-repeats")
    await shop.work()
    assert handled(shop) == ["a", "b", "c"]


@pytest.mark.full
async def test_messages_from_before_the_inbox_window_are_held_back(tmp_path: Path) -> None:
    shop = Service(tmp_path).handle("late")
    await shop.send(["forgotten"])
    await shop.work()
    await shop.age(30 * 86_400)
    await sql(shop.database, "DELETE FROM reliamq_processed")

    result = await reliamq(shop, "groups backfill late --since all --from-outbox --yes", code=1)
    assert "older than the inbox window" in result.stderr
    assert "may have expired (outbox.keep)" in result.stdout


@pytest.mark.full
async def test_the_temporary_group_is_deleted_after_an_error_or_by_the_next_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = await add_late_group(tmp_path)

    async def fail(*_: object) -> None:
        raise BrokerUnavailable("test", "a failure")

    with monkeypatch.context() as patch:
        patch.setattr(past_messages, "drain", fail)
        await reliamq(shop, BACKFILL, code=2)
        assert "backfill" not in (await reliamq(shop, "groups list")).stdout

        patch.setattr(past_messages, "delete_group", fail)
        await reliamq(shop, BACKFILL, code=2)

    assert "a temporary group" in (await reliamq(shop, "groups list")).stdout
    assert "a temporary group" in (await reliamq(shop, "status")).stdout
    assert [totals.group for totals in (await shop.app.reconcile()).groups] == ["billing", "late"]

    await reliamq(shop, "groups backfill billing --since 1h --dry-run")
    assert "backfill" not in (await reliamq(shop, "groups list")).stdout


@pytest.mark.full
@pytest.mark.parametrize("option", ["", "--from-outbox"])
async def test_tenants_get_their_own_messages(tmp_path: Path, option: str) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "zeta")]
    shop = await add_late_group(tmp_path, tenants=lambda: tenants)
    await shop.send(["a"], tenant="zeta")
    await shop.work()
    shop.effects.clear()

    assert "3 to send, 1 handled" in (await reliamq(shop, f"{BACKFILL} {option}")).stdout
    await shop.work()
    assert handled(shop) == ["acme/a", "acme/b", "acme/c"]


async def test_a_backfill_needs_a_group_a_range_and_a_source(tmp_path: Path) -> None:
    shop = Service(tmp_path, outbox={}).handle("late")
    assert "reliamq declare" in (await reliamq(shop, BACKFILL, code=2)).stderr

    await shop.start()
    assert "before --until" in (await reliamq(shop, f"{BACKFILL} --until 2h", code=2)).stderr
    assert "has no topic 'other'" in (await reliamq(shop, f"{BACKFILL} --topic other", code=2)).stderr
    assert "outbox.keep" in (await reliamq(without_log(shop), BACKFILL, code=2)).stderr
