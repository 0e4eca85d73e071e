"""Against a real S3 server: startup checks, an outage under load, and the audit of lifecycle rules."""

import itertools
from contextlib import closing
from datetime import timedelta

import anyio
import pytest
from botocore.session import Session

from reliamq import ConfigurationError
from reliamq.operations.audit import audit_all
from reliamq.spi import NotPermitted, Severity
from tests.core.claim_check.support import LARGE, Billing, invoice
from tests.support.servers.seaweedfs import ACCESS_KEY, BUCKET, REGION, SECRET_KEY
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("seaweedfs")]

ACCOUNTS = ("ada", "bob", "eve")


async def test_a_missing_bucket_and_wrong_credentials_are_errors_at_startup(seaweedfs, tmp_path):
    with pytest.raises(ConfigurationError, match=r"s3://missing/bodies: the bucket does not exist"):
        async with Billing(tmp_path, seaweedfs.new_store() | {"url": "s3://missing/bodies"}).app:
            pass

    store = seaweedfs.new_store()
    store["options"]["secret_access_key"] = "wrong"  # noqa: S105
    with pytest.raises(NotPermitted, match="SignatureDoesNotMatch"):
        async with Billing(tmp_path, store).app:
            pass


async def test_an_expired_object_becomes_a_dead_letter(seaweedfs, tmp_path):
    store = seaweedfs.new_store()
    billing = Billing(tmp_path, store)
    client = seaweedfs.client(store["url"])

    async with billing.app:
        await billing.invoices.publish(invoice(1))
        (stored,) = client.list().collect()
        client.delete(stored["path"])

        async with billing.running(relay=False):
            (letter,) = await billing.wait_for_dead_letters()

    assert f"object {store['url']}/{stored['path']} does not exist" in letter.reason


@pytest.mark.parametrize(("fault", "seconds"), [("pause", 2), pytest.param("kill", 60, marks=pytest.mark.soak)])
async def test_an_outage_under_load_uses_no_attempt_and_keeps_keys_in_order(
    seaweedfs, tmp_path, caplog, fault, seconds
):
    billing = Billing(tmp_path, seaweedfs.new_store() | {"timeout": "5s" if fault == "pause" else "60s"})
    added = []
    stop = anyio.Event()

    async def produce():
        for number in itertools.count():
            added.append(invoice(number, size=LARGE if number % 2 else 10, account=ACCOUNTS[number % 3]))
            await billing.add(added[-1])
            await billing.add_note(number)
            await anyio.sleep(0.05)
            if stop.is_set():
                return

    async with billing.app, billing.running(worker=False), billing.app.outbox_store() as store:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(produce)
            async with billing.running(relay=False):
                await eventually(lambda: len(billing.handled) > 3)

            # Without a worker for a moment, so that references are on the broker when the store stops
            await billing.invoices.publish(direct := invoice(-1, account="direct"), deadline=timedelta(minutes=2))
            await anyio.to_thread.run_sync(getattr(seaweedfs.process, fault))

            async with billing.running(relay=False):
                await anyio.sleep(seconds)
                await eventually(
                    lambda: "cannot download the body" in caplog.text and "cannot upload a body" in caplog.text
                )

                notes = len(billing.noted)
                await eventually(lambda: len(billing.noted) > notes + 3)
                status = await store.status()
                assert status.waiting
                assert (status.parked, status.retrying) == (0, 0)

                await anyio.to_thread.run_sync(seaweedfs.start)
                stop.set()
                await eventually(lambda: len(billing.handled) == len(added) + 1, 300)

        assert await billing.dead_letters() == []

    assert direct in billing.handled
    assert {delivery.attempt for delivery in billing.deliveries} == {1}
    for account in ACCOUNTS:
        assert [message for message in billing.handled if message.account == account] == [
            message for message in added if message.account == account
        ]


@pytest.fixture
def s3(seaweedfs):
    credentials = {"aws_access_key_id": ACCESS_KEY, "aws_secret_access_key": SECRET_KEY}
    with closing(Session().create_client("s3", REGION, endpoint_url=seaweedfs.endpoint, **credentials)) as client:
        yield client
        client.delete_bucket_lifecycle(Bucket=BUCKET)


async def lifecycle_findings(app):
    return [(finding.severity, finding.found) for finding in await audit_all(app) if finding.setting == "lifecycle"]


async def test_the_audit_compares_the_lifecycle_rule_with_retention_and_the_replay_horizon(seaweedfs, s3, tmp_path):
    store = seaweedfs.new_store()
    prefix = store["url"].rpartition("/")[2]
    app = Billing(tmp_path, store).app
    assert await lifecycle_findings(app) == [(Severity.NOTE, "without expiry")]

    for days, expected in [(6, Severity.LOSES), (13, Severity.RISKS), (14, None)]:
        rule = {"ID": "bodies", "Status": "Enabled", "Filter": {"Prefix": f"{prefix}/"}, "Expiration": {"Days": days}}
        s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
        assert await lifecycle_findings(app) == ([(expected, f"removal after {days} days")] if expected else [])
