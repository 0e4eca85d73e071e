"""C14: no worker skips a type that a running worker of its group handles."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import anyio
import pytest

from reliamq import Batch, ConfigurationError, Reliamq
from reliamq.deployment.registry.watcher import Watcher
from tests.core.deployment.declarations.support import Order, Refund, Version, events
from tests.support.memory_log import Fault
from tests.support.outbox import running
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

NewApp = Callable[..., Reliamq]
OLD_VERSIONS: dict[str, dict[str, Any]] = {
    "declared": {"handles": Order},
    "batch": {"handles": list[Order], "batch": Batch(size=10)},
    "unknown": {"handles": Order, "models": [Order]},
    "unknown-pass": {"handles": Order, "models": [Order], "unknown": "pass"},
}


@pytest.mark.parametrize("kind", ["declared", *full("batch", "unknown", "unknown-pass")])
async def test_a_widened_handler_gets_every_message_in_order(new_app: NewApp, kind: str) -> None:
    handled: list[Any] = []
    old = Version(new_app(worker={"unknown_patience": 1}), handled=handled, **OLD_VERSIONS[kind])
    new = Version(new_app(), Order | Refund, handled)

    async with old.working(), new.working():
        await new.publish([*events(Refund), *events(Order)])
        await eventually(new.is_drained)

        assert len(handled) == 40
        assert old.is_ready
        assert await new.findings("Only some workers handle Refund")

    for number in range(20):
        assert [type(event) for event in handled if event.number == number] == [Refund, Order]


@pytest.mark.full
async def test_a_new_worker_is_ready_only_when_routine_skipping_has_ended(new_app: NewApp) -> None:
    handled: list[Any] = []
    old = Version(new_app(), Order, handled, key=None)
    new = Version(new_app(), Order | Refund, handled, key=None)

    async with old.working():
        await old.publish(events(Refund))
        await eventually(old.is_drained)

        async with new.working():
            await new.publish(events(Refund))
            await eventually(new.is_drained)

    assert len(handled) == 20


@pytest.mark.full
async def test_a_new_type_is_not_skipped_while_its_worker_starts(new_app: NewApp) -> None:
    handled: list[Any] = []
    old = Version(new_app(), Order, handled)
    new = Version(new_app(), Order | Refund, handled)

    async with old.working(), new.app, running(new.app.run_worker):
        await anyio.sleep(0.2)
        await new.publish(events(Refund))
        await eventually(new.is_drained)

    assert len(handled) == 20


@pytest.mark.full
async def test_routine_skipping_does_not_read_the_registry(new_app: NewApp, monkeypatch: pytest.MonkeyPatch) -> None:
    only = Version(new_app(), Order, [])
    reads: list[Watcher] = []
    refresh = Watcher.refresh

    async with only.working():
        monkeypatch.setattr(Watcher, "refresh", lambda watcher: reads.append(watcher) or refresh(watcher))
        for refund in events(Refund, 100):
            await only.publish([refund])
            await anyio.sleep(0.1)

        assert len(reads) <= 4  # the first skip, and the regular reads
        await eventually(only.is_drained)


@pytest.mark.full
async def test_a_removed_type_is_skipped_once_its_last_worker_has_stopped(new_app: NewApp) -> None:
    handled: list[Any] = []
    old = Version(new_app(), Order | Refund, handled)
    new = Version(new_app(), Order, handled)

    async with new.working():
        async with old.working():
            await new.publish(events(Refund))
            await anyio.sleep(100)
            assert new.is_ready
            assert len(handled) == 20

        handled.clear()
        await new.publish([*events(Refund), *events(Order)])
        await eventually(new.is_drained)

        assert [type(event) for event in handled] == [Order] * 20
        assert not await new.findings("different message types")


@pytest.mark.full
async def test_versions_that_each_lack_a_type_stay_ready_and_skip_nothing_after_an_outage(new_app: NewApp) -> None:
    handled: list[Any] = []
    faults: dict[str, Fault] = {}
    old = Version(new_app(lambda *_: faults.get("old")), Order, [])
    new = Version(new_app(lambda *_: faults.get("new")), Refund, handled)

    async with new.working():
        async with old.working():
            await new.publish(events(Refund))
            await anyio.sleep(120)
            assert old.is_ready
            assert new.is_ready

            faults.update(old=Fault.LOST_REQUEST, new=Fault.LOST_REQUEST)
            await anyio.sleep(60)
            del faults["old"]
            await anyio.sleep(15)
            del faults["new"]

        await eventually(new.is_drained)

    assert len(handled) == 20


@pytest.mark.full
async def test_a_type_waits_for_the_worker_that_upcasts_it(new_app: NewApp) -> None:
    handled: list[Any] = []
    old = Version(new_app(), Order, handled)
    new = Version(new_app(), Order, handled, models=[Order])
    new.topic.upcast("Refund")(lambda body: (Order, body))

    async with old.working(), new.working():
        await old.publish(events(Refund))
        await eventually(new.is_drained)

    assert len(handled) == 20


@pytest.mark.full
async def test_a_worker_without_permission_for_the_metadata_still_skips(
    new_app: NewApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deny(_: object) -> None:
        raise ConfigurationError("permission denied")

    monkeypatch.setattr("reliamq.logkit.metadata.LogMetadata.read", deny)
    only = Version(new_app(), Order, [])

    async with only.working():
        await only.publish(events(Refund))
        await eventually(only.is_drained)

        assert await only.findings("declarations of other processes: the check is incomplete")
