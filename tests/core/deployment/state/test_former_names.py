"""Work under a former name of a topic, a group or a saga is reported, and a name that is still in use is not."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import anyio
import pytest

from reliamq import ConfigurationError, GroupSpec
from reliamq.app import Internals
from tests.support.outbox import running
from tests.support.services import POISON, Order, Service, broker_in, logged
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def reports_of(service: Service, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return what startup says about former names, which the status and the audit must say too."""
    caplog.clear()
    await service.start()
    warnings = logged(caplog, "former")

    assert [str(finding) for finding in await service.audit("former")] == warnings
    assert [str(finding) for finding in getattr(await service.app.status(), "findings", ())] == warnings
    return warnings


async def wait_for_members(service: Service, *groups: str) -> None:
    async def have_joined() -> bool:
        return set(groups) <= {group.group for group in (await service.app.status()).groups if group.members}

    await eventually(have_joined)


@pytest.mark.full
async def test_a_renamed_topic_is_reported_until_its_delayed_messages_are_handled(tmp_path, caplog):
    old = Service(tmp_path, handles=["billing"])
    async with old.app:
        await old.add(range(3), delay=timedelta(hours=1))

    renamed = Service(tmp_path, topic="purchases", handles=["billing"])
    (report,) = await reports_of(renamed, caplog)
    assert report.startswith("former topic 'orders': it still has 3 delayed messages")

    await sql(old.app.settings.database, "UPDATE reliamq_outbox_later SET due_at = 0")
    async with renamed.app, running(renamed.app.run_relay):
        await eventually(lambda: renamed.audit("it still has 3 pending messages."))
    (report,) = await reports_of(renamed, caplog)
    assert "reliamq groups remove MODULE:APP billing --topic orders" in report

    await Service(tmp_path, handles=["billing"]).work()
    assert await reports_of(renamed, caplog) == []


@pytest.mark.full
async def test_a_retired_group_is_reported_with_its_backlog_and_dead_letters(tmp_path, caplog):
    old = Service(tmp_path, handles=["billing", "mail"])
    await old.publish([POISON])
    await old.work()

    current = Service(tmp_path, handles=["billing"])
    await current.publish(range(40))

    (report,) = await reports_of(current, caplog)
    assert report.startswith("former group 'mail' of topic 'orders': it still has 40 pending messages, 1 dead")
    assert "reliamq groups remove MODULE:APP mail" in report
    assert "reliamq groups rename MODULE:APP mail NEW" in report


@pytest.mark.full
async def test_a_name_from_before_the_upgrade_is_reported(tmp_path, caplog):
    old = Service(tmp_path, handles=["billing", "mail"])
    await old.publish([1])
    await sql(old.app.settings.database, "DELETE FROM reliamq_history_progress")

    (report,) = await reports_of(Service(tmp_path, handles=["billing"]), caplog)
    assert report.startswith("former group 'mail'")


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
@pytest.mark.parametrize("remover", ["shop", "mailer"])
async def test_a_forgotten_group_is_neither_reported_nor_expected_by_any_service(remover, tmp_path, caplog):
    from reliamq.deployment.state import forget_group

    services = {"mailer": {"database": f"sqlite:///{tmp_path}/mailer.db"}}
    await Service(tmp_path, "mailer", handles=["mail"]).work()
    shop = Service(tmp_path, handles=["billing"], outbox={"keep": "1d"}, services=services)
    await shop.work()
    await shop.relay(range(4))
    await shop.work()

    mailer = Service(tmp_path, "mailer")
    await shop.app.backend.delete_group("orders", "mail")
    assert "mail" in {group.group for group in (await shop.app.reconcile()).groups}

    await forget_group(Internals({"shop": shop, "mailer": mailer}[remover].app).context, "orders", "mail")
    assert await reports_of(shop, caplog) == []
    assert await reports_of(mailer, caplog) == []
    assert {group.group for group in (await shop.app.reconcile()).groups} == {"billing"}

    moved = Service(tmp_path, handles=["billing"], broker=broker_in(tmp_path, "new"))
    await moved.start()
    assert await moved.groups() == {"billing"}


@pytest.mark.full
async def test_a_renamed_saga_is_refused_and_its_open_instances_are_reported(tmp_path, caplog):
    old = Service(tmp_path, sagas=["checkout"])
    await old.publish(range(3))
    await old.work()

    renamed = Service(tmp_path, sagas=["purchase"])
    error = None
    async with renamed.app:
        try:
            with anyio.move_on_after(5):
                await renamed.app.run_worker(anyio.Event())
        except ConfigurationError as refusal:
            error = refusal

    assert renamed.handled == []
    assert "If the saga was renamed, deploy it under its former name" in str(error)
    (report,) = await reports_of(renamed, caplog)
    assert report.startswith("former saga 'checkout': it still has 3 open instances")

    # The group exists by now, so this start has no effect
    latest = {"groups": [GroupSpec("saga.purchase", start="latest")]}
    async with (app := Service(tmp_path, sagas=["purchase"], topic_options=latest).app):
        with pytest.raises(ConfigurationError, match="is new"):
            await app.run_worker(anyio.Event())

    await Service(tmp_path, sagas=["checkout"]).work()


@pytest.mark.full
@pytest.mark.parametrize("is_reversed", [False, True])
async def test_a_saga_that_is_renamed_with_the_upgrade_is_refused_in_any_order_of_extensions(tmp_path, is_reversed):
    old = Service(tmp_path, sagas=["checkout"])
    await old.publish([1])
    await old.work()
    await sql(old.app.settings.database, "DELETE FROM reliamq_history_progress")

    app = Service(tmp_path, sagas=["purchase"]).app
    if is_reversed:
        app._features.extensions.reverse()

    stop = anyio.Event()
    stop.set()
    async with app:
        with pytest.raises(ConfigurationError, match="is new"):
            await app.run_worker(stop)


@pytest.mark.full
async def test_a_saga_can_be_added_and_an_older_one_removed_in_any_order(tmp_path, caplog):
    first = Service(tmp_path, handles=["mail"], sagas=["checkout"])
    await first.publish([1])
    await first.work()

    added = Service(tmp_path, handles=["mail"], sagas=["checkout", "loyalty"])
    await added.work()
    assert added.handled == [1]
    assert not logged(caplog, "former")

    await Service(tmp_path, handles=["mail"]).work()
    later = Service(tmp_path, handles=["mail"], sagas=["fraud"])
    await later.work()
    assert later.handled == [1]
    assert logged(caplog, "saga 'fraud' is new")


@pytest.mark.full
async def test_a_saga_that_starts_at_the_latest_message_may_replace_another(tmp_path):
    old = Service(tmp_path, sagas=["checkout"])
    await old.publish([1])
    await old.work()

    new = Service(tmp_path, sagas=["purchase"], topic_options={"groups": [GroupSpec("saga.purchase", start="latest")]})
    await new.publish([2])
    await new.work()

    assert new.handled == [2]


@pytest.mark.full
async def test_a_rolling_deploy_causes_no_warning_in_either_version(tmp_path, caplog):
    def old() -> Service:
        return Service(tmp_path, handles=["billing", "mail"])

    def new() -> Service:
        service = Service(tmp_path, handles=["billing", "analytics"])
        service.app.topic("returns", Order, groups=["refunds"])
        return service

    serving = old()
    await serving.publish([POISON])
    async with serving.app, running(serving.app.run_worker):
        await wait_for_members(serving, "billing", "mail")

        # No worker runs the new group yet, and it has a backlog
        assert await reports_of(new(), caplog) == []
        assert await reports_of(old(), caplog) == []

    (report,) = await reports_of(new(), caplog)
    assert report.startswith("former group 'mail'")


@pytest.mark.full
async def test_a_worker_for_some_groups_causes_no_warning_about_the_others(tmp_path, caplog):
    service = Service(tmp_path, handles=["billing", "mail"], sagas=["checkout"])
    await service.publish([1])
    await service.work()
    await service.publish([2])

    only_billing = Service(tmp_path, handles=["billing", "mail"], sagas=["checkout"])
    async with only_billing.app, running(partial(only_billing.app.run_worker, groups=["billing"])):
        await eventually(lambda: only_billing.handled)
        assert not (await only_billing.app.status()).findings

    await Service(tmp_path, handles=["billing", "mail"], sagas=["checkout"]).work()
    assert not logged(caplog, "former")


@pytest.mark.full
async def test_a_group_that_has_moved_to_another_service_is_not_reported_while_that_one_is_down(tmp_path, caplog):
    from reliamq.deployment.registry.snapshot import read_snapshot

    await Service(tmp_path, handles=["billing", "mail"]).work()
    shop = Service(tmp_path, handles=["billing"])
    mailer = Service(tmp_path, "mailer", handles=["mail"])

    async def is_present() -> bool:
        registrations = (await read_snapshot(shop.app.backend)).live_registrations()
        return any(registration.service == "mailer" and registration.groups for registration in registrations)

    async with mailer.app, running(mailer.app.run_worker):
        await eventually(is_present)
        await shop.start()

    await shop.publish([1])
    assert await reports_of(shop, caplog) == []
