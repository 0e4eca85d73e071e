"""`reliamq groups rename` on the embedded broker, both with its log and as if it had none."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from reliamq import IdempotencyKey, Reliamq, Saga, SagaContext, Tenant
from reliamq.group_catalog import journal
from reliamq.operations.groups import handover, pauses, records, rename, transfer
from reliamq.spi import BrokerUnavailable
from tests.core.history.reconciling import Order, Refund, Service
from tests.integrations.cli.grouping import dead_letters, handled, reliamq, settle_dead_letter, without_log
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
RENAME = "groups rename old new --yes"
PENDING = ["retry", "replayed", "p1", "p2"]


class State(BaseModel):
    pass


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover, "QUIET_SECONDS", 0.3)
    monkeypatch.setattr(transfer, "RECEIVE_WAIT", timedelta(milliseconds=20))


async def build_history(old: Service) -> None:
    """Leave a message in each state. Those in `PENDING` are not settled."""
    old.rejected |= {"dead", "dropped", "replayed"}
    old.postponed.add("retry")
    await old.send(["h1", "dead", "retry", "dropped", "replayed", "h2"])
    await old.send(["refund"], Refund())
    await old.work(retrying=1)

    await settle_dead_letter(old, "drop", "dropped")
    await settle_dead_letter(old, "replay", "replayed")
    await old.send(["p1", "p2"])


async def make_due(service: Service) -> None:
    await sql(f"sqlite:///{service.broker_file}", "UPDATE delivery SET due_at = 0")


async def check_result(new: Service, *others: str) -> None:
    await new.send(["p3"])
    await new.work()

    assert sorted(handled(new)) == sorted([*PENDING, "p3", *others])
    assert [name for name in handled(new) if name.startswith("p")] == ["p1", "p2", "p3"]
    assert await dead_letters(new) == [("new", "dead")]
    assert "\told\t" not in (await reliamq(new, "groups list")).stdout


@pytest.mark.parametrize(
    "effects",
    ["transaction", pytest.param("repeatable", marks=pytest.mark.full), pytest.param("lease", marks=pytest.mark.full)],
)
async def test_the_new_group_gets_exactly_the_pending_messages(tmp_path: Path, effects: str) -> None:
    await build_history(Service(tmp_path).handle("old", effects=effects))
    new = Service(tmp_path).handle("new", effects=effects)

    assert "4 pending messages; 1 dead letters" in (await reliamq(new, "groups rename old new --dry-run")).stdout
    assert "\tnew\t?" in (await reliamq(new, "groups list")).stdout
    await reliamq(new, RENAME)
    await check_result(new)

    if effects != "repeatable":
        assert await new.counts("new") == {"handled": 7, "skipped": 1, "dead": 1, "dropped": 1}
        async with new.app:
            await new.app.publish(replace(new.orders.message(Order(), id="h1"), only_group="new"))
        await new.work()
        assert "h1" not in handled(new)


@pytest.mark.full
async def test_a_lost_message_from_before_the_rename_is_still_found(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old")
    await old.send(["a", "lost"])
    old.lose("lost")
    await old.work()

    new = Service(tmp_path).handle("new")
    await reliamq(new, RENAME)
    assert await new.counts("new") == {"handled": 1, "missing": 1}


@pytest.mark.parametrize("has_log", [True, False])
@pytest.mark.full
async def test_a_first_run_prepares_while_the_old_workers_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_log: bool
) -> None:
    old = Service(tmp_path).handle("old")
    new = Service(tmp_path).handle("new")
    operator = new if has_log else without_log(Service(tmp_path).handle("new"))

    async with old.running(old.app.run_worker):
        await old.send(["h0"])
        await eventually(lambda: old.effects)
        assert "Stop the workers" in (await reliamq(operator, RENAME, code=1)).stderr

    assert list(await new.app.paused()) == ["new"]
    await build_history(old)
    if has_log:
        await reliamq(operator, RENAME)
    else:
        monkeypatch.setattr(transfer, "STALL_SECONDS", 3.0)
        assert "the workers of 'new' can start" in (await reliamq(operator, RENAME, code=1)).stderr
        await make_due(old)
        async with new.running(new.app.run_worker):
            await reliamq(operator, RENAME)
    await check_result(new)


@pytest.mark.full
async def test_without_a_log_the_old_workers_must_finish_the_backlog(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old", effects="repeatable")
    await old.send(["a"])
    operator = without_log(Service(tmp_path).handle("new", effects="repeatable"))

    assert "Start its workers" in (await reliamq(operator, RENAME, code=1)).stderr
    await old.work()
    assert "is repeatable" in (await reliamq(operator, RENAME, code=1)).stderr
    await reliamq(operator, f"{RENAME} --allow-repeats")

    await operator.work()
    assert (handled(old), handled(operator)) == (["a"], [])


STEPS: list[tuple[Any, str]] = [
    (handover, "write_progress"),
    (handover, "send_in_order"),
    (records, "_write"),
    (rename, "remove_from"),
    (rename, "delete_group"),
    (rename, "forget_group"),
    (rename, "discard_progress"),
    (pauses, "hold"),
    (pauses, "release"),
    (transfer.Skipper, "_sort"),
]


@pytest.mark.full
@pytest.mark.parametrize("has_log", [True, False])
async def test_a_rename_survives_a_failure_after_every_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_log: bool
) -> None:
    """Each run fails after its first step that has never failed, and the next run starts from the beginning."""
    effects = "repeatable" if has_log else "transaction"
    old = Service(tmp_path).handle("old", effects=effects)
    new = Service(tmp_path).handle("new", effects=effects)
    operator = new if has_log else without_log(Service(tmp_path).handle("new"))

    old.rejected.add("early")
    await old.send(["early"])
    async with old.running(old.app.run_worker):
        await eventually(lambda: dead_letters(old))
        await reliamq(operator, RENAME, code=1)
    await build_history(old)
    await settle_dead_letter(old, "replay", "early")
    await make_due(old)

    failed: set[str] = set()

    def fail_once(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        async def wrapper(*arguments: Any, **options: Any) -> Any:
            result = await function(*arguments, **options)
            details = [value.step if isinstance(value, journal.RenameProgress) else value for value in arguments[1:]]
            step = f"{name} {[str(value) for value in details if not isinstance(value, list) and name != '_sort']}"
            if step not in failed:
                failed.add(step)
                raise BrokerUnavailable("test", "a failure")
            return result

        return wrapper

    with monkeypatch.context() as patch:
        for owner, name in STEPS:
            patch.setattr(owner, name, fail_once(name, getattr(owner, name)))
        while "a failure" in (await reliamq(operator, RENAME, code=None)).stderr:
            assert len(failed) < 50

    assert {step.split()[0] for step in failed} == {name for _, name in STEPS}
    assert await new.app.paused() == {}
    await check_result(new, "early")


@pytest.mark.full
async def test_a_new_group_that_has_run_must_start_afresh(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old")
    await old.send(["a"])
    await old.work()
    await old.send(["b"])
    new = Service(tmp_path).handle("new")
    await new.work()
    await new.send(["c"])

    assert "reliamq groups remove new --keep-dead-letters" in (await reliamq(new, RENAME, code=2)).stderr
    await reliamq(new, "groups remove new --keep-dead-letters --yes")
    await reliamq(new, RENAME)

    new.effects.clear()
    await new.work()
    assert handled(new) == ["c"]


@pytest.mark.full
async def test_a_pause_moves_and_the_old_name_stays_paused(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old")
    await old.send(["a"])
    await old.app.pause("old", by="ada")
    new = Service(tmp_path).handle("new")
    await new.start()

    await reliamq(new, RENAME)
    assert (await new.app.paused())["new"].by == "ada"
    assert list(await old.app.paused()) == ["old"]

    await old.start()
    assert "was renamed before" in (await reliamq(new, RENAME, code=2)).stderr


@pytest.mark.full
async def test_a_rename_can_be_cancelled_and_reversed(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old", effects="repeatable")
    new = Service(tmp_path).handle("new", effects="repeatable")
    async with old.running(old.app.run_worker):
        await old.send(["a"])
        await eventually(lambda: old.effects)
        await reliamq(new, RENAME, code=1)

    other = Service(tmp_path).handle("other")
    assert "is unfinished" in (await reliamq(other, "groups rename old other --yes", code=2)).stderr
    await reliamq(new, "groups remove new --yes")
    assert await new.app.paused() == {}

    await old.send(["b"])
    await reliamq(new, RENAME)
    await new.work()
    await new.send(["c"])
    await reliamq(old, "groups rename new old --yes")
    await old.work()
    assert (handled(old), handled(new)) == (["a", "c"], ["b"])


@pytest.mark.full
async def test_messages_that_only_the_old_group_has_are_forwarded(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("old")
    await old.send(["a", "lost"])
    old.lose("lost")
    await old.work()
    await old.app.reconcile(repair=True)
    await sql(old.database, "UPDATE reliamq_outbox_sent SET only_group = 'old'")

    new = Service(tmp_path).handle("new")
    await reliamq(new, RENAME)
    await new.work()
    assert handled(new) == ["lost"]
    assert await sql(old.database, "SELECT DISTINCT only_group FROM reliamq_outbox_sent") == ["new"]


@pytest.mark.full
async def test_every_tenant_gets_its_inbox_and_its_leases(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "zeta")]

    def release(group: str) -> Service:
        return Service(tmp_path, tenants=lambda: tenants).handle(group).handle(group, Refund, effects="lease")

    old = release("old")
    for tenant in tenants:
        await old.send(["a"], tenant=tenant.name)
        await old.send(["r"], Refund(), tenant=tenant.name)
    await old.work()
    await old.send(["b"], tenant="zeta")

    new = release("new")
    await reliamq(new, RENAME)
    await new.work()

    assert handled(new) == ["zeta/b"]
    query = "SELECT message_id FROM reliamq_{} WHERE group_name = 'new' ORDER BY 1"
    assert await sql(f"sqlite:///{tmp_path}/acme.db", query.format("processed")) == ["acme/a"]
    assert await sql(new.database, query.format("lease")) == ["acme/r", "zeta/r"]


@pytest.mark.full
async def test_the_inbox_is_copied_in_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "PAGE", 3)
    old = Service(tmp_path).handle("old")
    await old.send(f"m{number}" for number in range(10))
    await old.work()
    await sql(old.database, "ALTER TABLE reliamq_processed DROP COLUMN fingerprint")

    await reliamq(Service(tmp_path).handle("new"), RENAME)
    assert await sql(old.database, "SELECT count(*) FROM reliamq_processed WHERE group_name = 'new'") == [10]


async def test_what_cannot_be_renamed_safely_is_refused(tmp_path: Path) -> None:
    await Service(tmp_path).handle("old").send(["a"])

    keyed = Service(tmp_path)

    @keyed.app.handler(keyed.orders, group="new", effects="lease")
    async def charge(order: Order, key: IdempotencyKey) -> None: ...

    with_saga = Service(tmp_path)
    saga = Saga("checkout", State)

    @saga.start(with_saga.orders, id=lambda order: order.account)
    def start(order: Order, ctx: SagaContext) -> State:
        return State()

    with_saga.app.include_saga(saga)

    cases: list[tuple[Reliamq | Service, str, int, str]] = [
        (keyed, "old new", 1, "takes an IdempotencyKey"),
        (keyed, "typo new", 2, "nothing is left of a group 'typo'"),
        (keyed, "new new", 2, "are both 'new'"),
        (keyed, "new a/b", 2, "the new name must be"),
        (Service(tmp_path), "old new", 2, "in the service that runs the group"),
        (Service(tmp_path).handle("old").handle("new"), "old new", 2, "cannot be merged"),
        (with_saga, "saga.order saga.checkout", 2, "a saga cannot be renamed"),
    ]
    for app, names, code, text in cases:
        assert text in (await reliamq(app, f"groups rename {names} --yes", code=code)).stderr
    assert "\tnew\t?" in (await reliamq(keyed, "groups list")).stdout
