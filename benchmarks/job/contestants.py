"""The contestants of the main job. This module imports none of their libraries."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from tests.system.upgrade.released import LATEST_RELEASE


@dataclass(frozen=True)
class Contestant:
    """One implementation of the job, with its options.

    Attributes:
        name: Its name in the results and on the page.
        function: `MODULE:NAME` in `benchmarks.job.implementations`.
        guarantee: What its documentation promises.
        options: Keyword arguments of the function.
        version: The version of reliamq that its process imports: `today` or a commit.
    """

    name: str
    function: str
    guarantee: str
    options: Mapping[str, object] = field(default_factory=dict)
    version: str = "today"


_OURS = "Exactly-once effects, ordered per key"
_BY_HAND = "Exactly-once effects; no retries, no order"

SESSIONS = Contestant("reliamq, session on psycopg (default)", "reliamq:with_sessions", _OURS)
ASYNCPG_SESSIONS = Contestant("reliamq, session on asyncpg", "reliamq:with_sessions", _OURS, {"driver": "asyncpg"})
PSYCOPG = Contestant("reliamq, psycopg connection", "reliamq:with_psycopg", _OURS)
ASYNCPG = Contestant("reliamq, asyncpg connection", "reliamq:with_asyncpg", _OURS)
BATCHES = Contestant("reliamq, asyncpg connection, batches", "reliamq:with_asyncpg", _OURS, {"batches": True})
RELEASE = Contestant(
    f"reliamq, release {LATEST_RELEASE}, default session", "reliamq:with_sessions", _OURS, version=LATEST_RELEASE
)
PGQUEUER = Contestant("pgqueuer", "pgqueuer:run", "At least once; no order per key")
PROCRASTINATE = Contestant(
    "procrastinate", "procrastinate:run", "At least once if you requeue stalled jobs; order needs locks, not used here"
)
FASTSTREAM_OUTBOX = Contestant("faststream-outbox", "faststream_outbox:run", "At least once; no order per key")
BY_HAND = Contestant("hand-written asyncpg", "by_hand:run", _BY_HAND)
BY_HAND_BATCHES = Contestant("hand-written asyncpg, batches", "by_hand:run", _BY_HAND, {"batches": True})

PEERS = (PGQUEUER, PROCRASTINATE, FASTSTREAM_OUTBOX)
# Neighbours run one after the other, so the pairs whose ratios matter most are next to each other.
ON_POSTGRESQL = (
    BY_HAND_BATCHES,
    BY_HAND,
    BATCHES,
    PGQUEUER,
    ASYNCPG,
    PSYCOPG,
    ASYNCPG_SESSIONS,
    RELEASE,
    SESSIONS,
    FASTSTREAM_OUTBOX,
    PROCRASTINATE,
)
ON_OTHER_BROKERS = (SESSIONS, ASYNCPG)
WITH_WORKERS = tuple(
    Contestant(name, "reliamq:with_worker_processes", _OURS, {"workers": workers})
    for workers, name in ((1, "1 worker"), (2, "2 workers"), (4, "4 workers"))
)
