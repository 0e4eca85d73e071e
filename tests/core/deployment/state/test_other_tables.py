"""A service whose setting `tables` has changed, as opposed to a second service in the same database."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest

from reliamq import ConfigurationError, Tenant, outbox
from reliamq.spi import Severity
from tests.support.databases import MYSQL, database_url
from tests.support.forked_cli import run_forked
from tests.support.services import Order, Service, broker_in
from tests.support.tiers import full

pytestmark = pytest.mark.anyio
PREFIX = {"prefix": "shop_"}
FORMER = "tables reliamq_*"


async def leave_work(service: Service) -> None:
    if service.app.handlers:
        await service.publish([0])
        await service.work()
    async with service.app:
        await service.add([1, 2, 3])
        await service.add([4, 5, 6], timedelta(hours=1))


@pytest.mark.parametrize("driver", ["sqlite", *full("psycopg"), MYSQL])
async def test_a_new_prefix_is_refused_while_the_former_tables_have_rows(request, tmp_path, driver):
    url = database_url(request, driver, tmp_path)
    await leave_work(Service(tmp_path, handles=["billing"], database=url))
    changed = Service(tmp_path, handles=["billing"], database=url, tables=PREFIX)

    for _ in range(2):
        with pytest.raises(ConfigurationError, match="3 unsent messages, 3 delayed messages, 1 processed id"):
            await changed.start()
    (finding,) = await changed.audit(FORMER)
    assert finding.severity is Severity.LOSES
    assert finding in (await changed.app.status()).findings

    await Service(tmp_path, handles=["billing"], database=url, tables=PREFIX, accepted_findings=[finding.name]).start()


@pytest.mark.full
async def test_a_worker_refuses_a_new_schema_and_the_former_setting_still_works(tmp_path, postgresql_url):
    former = Service(tmp_path, sagas=["checkout"], database=postgresql_url)
    await leave_work(former)
    changed = Service(tmp_path, sagas=["checkout"], database=postgresql_url, tables={"schema": "shop"})

    for _ in range(2):
        async with changed.app:
            with pytest.raises(ConfigurationError, match=r"public\.reliamq_.*1 processed id, 1 open saga"):
                await changed.app.run_worker(anyio.Event())

    await former.relay([])
    await former.work()
    assert sorted(former.handled) == [0, 1, 2, 3]


@pytest.mark.full
async def test_a_named_publisher_with_tenants_is_refused(tmp_path):
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in "abcd"]
    former = Service(tmp_path, source="shop", tenants=lambda: tenants)
    async with former.app, former.app.transaction(tenant="d") as session:
        outbox.add(session, former.orders, Order(number=1))

    with pytest.raises(ConfigurationError, match=r"tenant 'd'.*1 unsent message"):
        await Service(tmp_path, source="shop", tenants=lambda: tenants, tables=PREFIX).start()


@pytest.mark.full
async def test_other_services_start_in_the_same_database(tmp_path):
    await leave_work(Service(tmp_path, handles=["billing", "mail"]))

    for service in [
        Service(tmp_path, handles=["tax"], tables={"prefix": "tax_"}),
        Service(tmp_path, handles=["mail"], tables={"prefix": "extracted_"}),
        Service(tmp_path, handles=["billing", "mail"], tables={"prefix": "b_"}, broker=broker_in(tmp_path, "other")),
        Service(tmp_path, handles=["billing", "mail"], tables={"prefix": "refunds_"}, topic="refunds"),
    ]:
        await service.work()
        assert not await service.audit("tables.prefix or the schema has changed")


@pytest.mark.full
async def test_an_unnamed_publisher_reports_the_messages_that_no_relay_sends(tmp_path):
    former = Service(tmp_path, topic_options={"groups": ["billing"]})
    await leave_work(former)
    options = {"tables": PREFIX, "outbox": {"keep": 3600}}
    changed = Service(tmp_path, **options)
    await changed.start()
    (tmp_path / "changed.py").write_text(
        f"from {Service.__module__} import Service\napp = Service({str(tmp_path)!r}, **{options}).app"
    )

    assert await changed.audit(FORMER)
    result = run_forked(["reconcile", "changed:app", "--since", "all", "--strict"], folder=tmp_path, files=tmp_path)
    assert (result.returncode, FORMER in result.stderr) == (3, True), result

    await former.relay([])
    assert not await changed.audit(FORMER)
