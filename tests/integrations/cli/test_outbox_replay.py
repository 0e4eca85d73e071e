"""`reliamq outbox replay`: its output, confirmation prompt and errors (O7)."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import update
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import outbox
from reliamq.database import now_seconds, open_engine
from reliamq.outbox import SentMessage, SqlOutboxStore
from reliamq.topics import Topic
from tests.integrations.cli.conftest import Run

pytestmark = pytest.mark.usefixtures("retention")
DAY = timedelta(days=1)


class Order(BaseModel):
    number: int
    account: str = "ada"


orders = Topic("orders", Order, key=lambda order: order.account)
letters = Topic("letters", Order)
Sent = Callable[..., None]


@pytest.fixture
def retention(folder: Path) -> None:
    """Retain sent rows for a day."""
    settings = folder / "reliamq.toml"
    settings.write_text(settings.read_text() + '[outbox]\nkeep = "1d"\n')


@pytest.fixture
def sent(folder: Path) -> Sent:
    """A function that adds retained rows to a topic, given their ages in hours. They predate every group."""

    def sent(topic: Topic[Order], *hours: float) -> None:
        anyio.run(_send, f"sqlite:///{folder}/database.db", topic, hours)

    return sent


async def _send(url: str, topic: Topic[Order], hours: Sequence[float]) -> None:
    async with open_engine(url) as engine:
        await outbox.create_tables_async(engine, keep=True)
        store = SqlOutboxStore(engine, keep=DAY)
        for number, ago in enumerate(hours):
            async with AsyncSession(engine) as session, session.begin():
                message_id = outbox.add(session, topic, Order(number=number))
            await store.settle("test", confirmed=await store.claim("test", limit=1, lease=DAY), rejected=[])
            async with engine.begin() as connection:
                statement = update(SentMessage).where(SentMessage.message_id == message_id)
                await connection.execute(statement.values(sent_at=now_seconds() - ago * 3600))


def status(run: Run) -> dict[str, object]:
    done = run("outbox", "status", "--app", "orders:app", "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def lag(run: Run) -> int:
    groups = json.loads(run("status", "orders:app", "--json").stdout)["groups"]
    return sum(group["unfinished"] for group in groups)


def test_a_dry_run_counts_the_rows_and_changes_nothing(run: Run, sent: Sent) -> None:
    sent(orders, 3, 1, 0.5)
    sent(letters, 1)

    done = run("outbox", "replay", "--since", "2h", "--dry-run", "--allow-repeats", "--app", "orders:app")

    assert done.returncode == 0, done.stderr
    first, second, last = done.stdout.splitlines()
    assert first.split("\t")[:2] == ["letters", "1"]
    assert second.split("\t")[:2] == ["orders", "2"]
    ages = [datetime.now(UTC) - datetime.fromisoformat(written) for written in second.split("\t")[2:]]
    assert [round(age.total_seconds() / 3600, 1) for age in ages] == [1.0, 0.5]
    assert last == "3 would be replayed"
    assert "older kept rows" in done.stderr
    assert "group 'g': 2 to send, of which 2 may repeat" in done.stderr
    assert status(run)["kept"] == 4


def test_a_replay_needs_confirmation(run: Run, sent: Sent) -> None:
    sent(orders, 1)

    refused = run("outbox", "replay", "--since", "2h", "--app", "orders:app", "--allow-repeats", input="n\n")
    unanswered = run("outbox", "replay", "--since", "2h", "--app", "orders:app", "--allow-repeats", input="")
    untouched = lag(run)
    agreed = run("outbox", "replay", "--since", "2h", "--app", "orders:app", "--allow-repeats", input="y\n")

    assert (refused.returncode, unanswered.returncode, agreed.returncode) == (1, 1, 0)
    assert "Send 1 rows again? [y/N]" in agreed.stdout
    assert agreed.stdout.endswith("1 replayed\n")
    assert (untouched, lag(run)) == (0, 1)
    assert status(run)["waiting"] == 0  # new messages do not wait in the outbox


@pytest.mark.full
def test_since_until_and_topic_select_the_rows(run: Run, sent: Sent) -> None:
    sent(orders, 5, 3, 1)
    sent(letters, 3)
    since = (datetime.now(UTC) - timedelta(hours=4)).isoformat()

    done = run(
        "outbox",
        "replay",
        "--since",
        since,
        "--until",
        "2h",
        "--topic",
        "orders",
        "--yes",
        "--allow-repeats",
        "--app",
        "orders:app",
    )

    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "1 replayed"), done.stderr
    assert lag(run) == 1


def test_the_status_has_the_count_and_the_age_of_retained_rows(run: Run, sent: Sent) -> None:
    sent(orders, 3, 1)

    output = run("outbox", "status", "--app", "orders:app").stdout

    assert output.startswith("0 pending; 0 parked; 2 sent and retained, since 20")
    since = datetime.fromisoformat(str(status(run)["kept_since"]))
    assert round((datetime.now(UTC) - since).total_seconds() / 3600, 1) == 3.0


@pytest.mark.full
def test_a_range_that_starts_before_the_retention_period_gives_a_warning(run: Run, sent: Sent) -> None:
    sent(orders, 20, 1)

    done = run("outbox", "replay", "--since", "3d", "--dry-run", "--allow-repeats", "--app", "orders:app")

    assert done.stdout.endswith("2 would be replayed\n"), done.stderr
    expired, oldest, *_ = done.stderr.splitlines()
    assert expired.startswith("reliamq: rows sent before ")
    assert expired.endswith("have expired (outbox.keep)")
    assert oldest.startswith("reliamq: the oldest retained row was sent at ")
    times = map(datetime.fromisoformat, re.findall(r"\d{4}-\S+[\dZ]", done.stderr))
    assert [round((datetime.now(UTC) - time) / timedelta(hours=1)) for time in times] == [24, 20]


@pytest.mark.full
def test_an_empty_range_needs_no_confirmation(run: Run, sent: Sent) -> None:
    sent(orders)  # creates the tables
    empty = run("outbox", "replay", "--since", "2h", "--app", "orders:app")
    sent(orders, 5)
    outside = run("outbox", "replay", "--since", "2h", "--topic", "orders", "--app", "orders:app")

    assert (empty.returncode, empty.stdout, empty.stderr) == (0, "0 replayed\n", "reliamq: no sent rows are retained\n")
    assert (outside.returncode, outside.stdout) == (0, "0 replayed\n")


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            ["--since", "yesterday"],
            "--since yesterday: must be a duration before now, such as 2h, or a timestamp, such as 2026-",
        ),
        (["--since", "10:00"], "--since 10:00: must be a duration before now"),
        (["--since", "2026-11-25T10:00:00"], "a timestamp needs a time zone, such as 2026-11-25T10:00:00Z"),
        (["--since", "2h", "--until", "0s"], "--until 0s: must be in the past"),
        (["--since", "-PT2H"], "--since -PT2H: must be in the past"),
        (["--since", "2h", "--topic", "oders"], "the application has no topic 'oders'; it has orders"),
        ([], "--since"),
    ],
)
def test_an_invalid_argument_is_reported(run: Run, sent: Sent, arguments: list[str], expected: str) -> None:
    sent(orders, 1)

    done = run("outbox", "replay", *arguments, "--app", "orders:app")

    assert done.returncode == 2, done.stdout + done.stderr
    assert expected in " ".join(done.stderr.split())
    assert "Traceback" not in done.stderr


def test_without_retention_the_error_names_the_setting(run: Run, sent: Sent, folder: Path) -> None:
    sent(orders, 1)
    settings = folder / "reliamq.toml"
    settings.write_text(settings.read_text().partition("[outbox]")[0])

    done = run("outbox", "replay", "--since", "2h", "--app", "orders:app")

    assert done.returncode == 2
    assert "sent rows are not kept, so there is nothing to replay; set outbox.keep" in done.stderr


@pytest.mark.full
def test_a_missing_table_is_reported_until_the_application_has_started(run: Run, folder: Path) -> None:
    async def create_old_tables() -> None:
        async with open_engine(f"sqlite:///{folder}/database.db") as engine:
            await outbox.create_tables_async(engine)

    anyio.run(create_old_tables)
    (folder / "one.ndjson").write_text('{"number": 1}\n')

    before = run("outbox", "replay", "--since", "2h", "--app", "orders:app")
    run("publish", "orders", "--app", "orders:app", "--file", "one.ndjson")  # creates the missing table
    after = run("outbox", "replay", "--since", "2h", "--app", "orders:app")

    assert (before.returncode, after.returncode) == (2, 0)
    assert "outbox.keep is set, but the database has no table reliamq_outbox_sent and no" in before.stderr
