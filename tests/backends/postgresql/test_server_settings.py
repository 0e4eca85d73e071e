"""The PostgreSQL broker works with unusual server defaults, with warnings, and on hosted services."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from reliamq import DurabilityError, Reliamq, Settings
from reliamq.spi import Severity
from tests.backends.postgresql.test_postgresql import Order, connected, stage_on
from tests.support.servers.pgbouncer import run_pgbouncer

pytestmark = pytest.mark.anyio


async def set_default(url: str, assignment: str) -> None:
    async with connected(url) as admin:
        database = await admin.fetchval("SELECT current_database()")
        await admin.execute(f"ALTER DATABASE {database} SET {assignment}")


async def on_each_message(url: str, code: str) -> None:
    """Run PL/pgSQL code in each transaction that stores a message."""
    async with connected(url) as admin:
        await admin.execute(
            f"""CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {code}; RETURN NEW; END $$;
            CREATE TRIGGER observe BEFORE INSERT ON reliamq_record FOR EACH ROW EXECUTE FUNCTION observe()"""
        )


async def test_an_unrelated_warning_is_logged_once_and_the_message_is_confirmed(
    postgresql_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    stage = stage_on(postgresql_url)
    await stage.declare()
    await on_each_message(postgresql_url, "RAISE WARNING 'database must be vacuumed within % transactions', NEW.number")

    await stage.publish(*stage.numbered(3, key=b"k"))

    assert caplog.text.count("must be vacuumed") == 1


@pytest.mark.full
@pytest.mark.parametrize("pooled", [False, True], ids=["direct", "pgbouncer"])
@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
async def test_the_broker_uses_read_committed_whatever_the_default(
    postgresql_url: str, isolation: str, pooled: bool
) -> None:
    await stage_on(postgresql_url).declare()
    await set_default(postgresql_url, f"default_transaction_isolation = '{isolation}'")
    await on_each_message(postgresql_url, "NEW.body = convert_to(current_setting('transaction_isolation'), 'UTF8')")

    with ExitStack() as stack:
        url = stack.enter_context(run_pgbouncer(postgresql_url)) if pooled else postgresql_url
        stage = stage_on(url)
        async with stage.member_for(stage.message()) as consumer:
            (delivery,) = await consumer.handle(1)

    assert delivery.message.body == b"read committed"


@pytest.mark.parametrize(("default", "expected"), [("off", "on"), ("local", "on"), ("remote_apply", "remote_apply")])
async def test_a_message_is_committed_synchronously_whatever_the_default(
    postgresql_url: str, default: str, expected: str
) -> None:
    await set_default(postgresql_url, f"synchronous_commit = {default}")
    stage = stage_on(postgresql_url)
    await stage.declare()
    async with connected(postgresql_url) as admin:
        await admin.execute(
            """CREATE TABLE observed (setting text);
            CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS
              $$ BEGIN INSERT INTO observed VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
            CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON reliamq_record INITIALLY DEFERRED
              FOR EACH ROW EXECUTE FUNCTION observe()"""
        )

        await stage.publish(stage.message())

        assert await admin.fetchval("SELECT setting FROM observed") == expected


async def test_the_server_is_audited_even_without_topics(postgresql_url: str) -> None:
    (finding,) = await Reliamq(Settings(broker=postgresql_url)).audit()

    assert (finding.severity, finding.setting, finding.found) == (Severity.LOSES, "fsync", "off")


async def test_an_application_starts_with_the_settings_of_neon(postgresql_url: str) -> None:
    await set_default(postgresql_url, "neon.tenant_id = 'a1'")  # the test server has fsync = off, as Neon does
    app = Reliamq(Settings(broker=postgresql_url))
    app.topic("orders", Order)

    async with app:
        findings = await app.audit()

    reported = [(finding.setting, finding.found, finding.severity) for finding in findings]
    assert reported == [("fsync", "off at Neon", Severity.UNSEEN)]


async def test_an_application_starts_on_aurora_unless_it_requires_a_standby(postgresql_url: str) -> None:
    async with connected(postgresql_url) as admin:
        await admin.execute("CREATE FUNCTION aurora_version() RETURNS text RETURN '17.4.0'")

    async with Reliamq(Settings(broker=postgresql_url)) as app:
        findings = await app.audit()
    assert ("off at Aurora", Severity.UNSEEN) in [(finding.found, finding.severity) for finding in findings]

    with pytest.raises(DurabilityError, match=r"Aurora.*require only 'fsynced'"):
        async with Reliamq(Settings(broker=postgresql_url, durability="replicated")):
            pass
