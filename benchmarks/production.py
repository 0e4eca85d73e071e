"""What `profile = "production"` costs once it also reconciles and deletes sent rows, and what it stores.

That takes longer than a turn of the main job. So the job runs for one long turn with and without the profile at the
same time, on separate servers, and a change of the machine's speed affects both alike. Intervals serve as rounds.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from tests.support.servers.postgresql import PostgresqlServer

from benchmarks.figures import MIN_ROUNDS, Figures
from benchmarks.job import contestants
from benchmarks.job.comparison import QUICK, Comparison, Schedule, database_server
from benchmarks.job.workload import Load

KEEP_SECONDS = 90
LOAD = Load(full_seconds=15, full_intervals=12)
"""Each interval has one round of reconciliation. No row expires in the first five, and rows expire in the last five."""

DEFAULT = replace(contestants.SESSION, phases=("full",))
PRODUCTION = replace(
    contestants.PRODUCTION, phases=("full",), options={"profile": "production", "outbox": {"keep": KEEP_SECONDS}}
)

SENT_ROW_BYTES = "bytes per sent row"
INBOX_ROW_BYTES = "bytes per inbox row"
OLDEST_ROW_AGE = "age of the oldest sent row, s"
VERIFIED_ROW_AGE = "age of the newest verified row, s"
_BYTES_PER_ROW = "SELECT pg_total_relation_size('{0}') / count(*) FROM {0}"
STORAGE = {
    SENT_ROW_BYTES: _BYTES_PER_ROW.format("reliamq_outbox_sent"),
    INBOX_ROW_BYTES: _BYTES_PER_ROW.format("reliamq_processed"),
}
UPKEEP = {
    OLDEST_ROW_AGE: "SELECT extract(epoch FROM now()) - min(sent_at) FROM reliamq_outbox_sent",
    VERIFIED_ROW_AGE: """
        SELECT extract(epoch FROM now()) - coalesce(max((state::json ->> 'verified_until')::float8), 0)
        FROM reliamq_history_progress WHERE name = 'reconciliation/status'""",
}
"""These show whether deletion and reconciliation keep up with the load."""


async def _compare(first: PostgresqlServer, second: PostgresqlServer, load: Load) -> Figures:
    schedule = Schedule(rounds=1, load=load, turn_timeout=400)
    with_queries = replace(schedule, load=replace(load, queries=STORAGE | UPKEEP))
    default, production = await asyncio.gather(
        Comparison(first, None, schedule).run([DEFAULT]), Comparison(second, None, with_queries).run([PRODUCTION])
    )

    figures = Figures(absent=default.absent | production.absent)
    for label, values in (default | production).items():
        figures[label] = values[:MIN_ROUNDS] if label.partition(": ")[0] in STORAGE else values[-MIN_ROUNDS:]
    return figures


def measure(quick: bool = False) -> Figures:
    with database_server() as first, database_server() as second:
        return asyncio.run(_compare(first, second, QUICK.load if quick else LOAD))


if __name__ == "__main__":
    measure().show()
