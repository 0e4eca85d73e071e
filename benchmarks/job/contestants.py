"""The contestants of the main job. This module imports none of their libraries."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from tests.system.upgrade.released import LATEST_RELEASE

from benchmarks.job.workload import RECOVERY_SECONDS, RELAY, WORKER

TUNING_FILE = Path(__file__).with_name("concurrency.json")
_PACKAGE = "benchmarks.job.implementations"
_RELIAMQ = f"{_PACKAGE}.reliamq:ReliamqJob"
_PGQUEUER = f"{_PACKAGE}.pgqueuer:PgqueuerJob"


@dataclass(frozen=True)
class Contestant:
    """One implementation of the job, with its options.

    Attributes:
        name: Its name in the results and on the command line.
        title: Its name on the page.
        job: `MODULE:NAME` of its subclass of `Job`.
        options: Keyword arguments of that class.
        phases: The phases of the load that it runs.
        embedded: The roles that run in the producer's process.
        version: The version of reliamq that its processes import: `today` or a commit.
    """

    name: str
    title: str
    job: str
    options: Mapping[str, object] = field(default_factory=dict)
    phases: tuple[str, ...] = ("full", "rate")
    embedded: tuple[str, ...] = ()
    version: str = "today"

    def label(self, metric: str) -> str:
        """Return the label of one of its metrics in the figures."""
        return f"{metric}: {self.name}"

    def at(self, commit: str) -> Self:
        """Return the same contestant on another version of reliamq."""
        return replace(self, name=f"{self.name}@{commit}", version=commit)

    def on(self, broker: str | None) -> Self:
        """Return the same contestant with the concurrency that `benchmarks.job.tuning` has found on a broker."""
        tuned = json.loads(TUNING_FILE.read_text("utf-8")).get(broker, {}).get(self.name, {})
        return replace(self, options={**self.options, **tuned})

    def with_options(self, **options: object) -> Self:
        name = ",".join([self.name, *(f"{option}={value}" for option, value in options.items())])
        return replace(self, name=name, options={**self.options, **options})

    def with_kills(self) -> Self:
        options = {"recovery_seconds": RECOVERY_SECONDS, **self.options}
        return replace(self, name=f"{self.name}-killed", options=options, phases=("kills",))

    def with_sentry(self) -> Self:
        return replace(self, name=f"{self.name}-sentry", job=f"{_PACKAGE}.sentry:SentryJob")

    def in_one_process(self) -> Self:
        return replace(self, name=f"{self.name}-one-process", embedded=(RELAY, WORKER), phases=("full", "rate"))

    def released(self) -> Self:
        return replace(self.at(LATEST_RELEASE), title="reliamq, last release", phases=("full", "rate"))


_PRODUCTION = {"profile": "production"}
_ON_ASYNCPG = {"library": "session", "driver": "asyncpg"}

# On Kafka, RabbitMQ and Redis, each contestant has two processes. Of the drivers for `AsyncSession`, only asyncpg gives
# faststream-outbox its notifications.
SYNC = Contestant("sync", "reliamq, sync", _RELIAMQ, {"library": "sync-session", **_PRODUCTION}, embedded=(RELAY,))
ASYNC = Contestant("async", "reliamq, async", _RELIAMQ, _ON_ASYNCPG | _PRODUCTION, embedded=(RELAY,))
CELERY = Contestant("celery", "Celery", f"{_PACKAGE}.celery:CeleryJob")
DRAMATIQ = Contestant("dramatiq", "Dramatiq", f"{_PACKAGE}.dramatiq:DramatiqJob")
FASTSTREAM = Contestant("faststream", "FastStream", f"{_PACKAGE}.faststream:FaststreamJob")
FASTSTREAM_OUTBOX = Contestant(
    "faststream-outbox", "faststream-outbox", f"{_PACKAGE}.faststream_outbox:FaststreamOutboxJob", embedded=(RELAY,)
)

_SYNC_PAIRS = ((SYNC, CELERY), (SYNC, DRAMATIQ))
_ASYNC_PAIRS = ((ASYNC, FASTSTREAM), (ASYNC, FASTSTREAM_OUTBOX))
PAIRS = {"kafka": _ASYNC_PAIRS, "rabbitmq": _SYNC_PAIRS + _ASYNC_PAIRS, "redis": _SYNC_PAIRS + _ASYNC_PAIRS}
"""The peers on each broker, each after the variant of reliamq with which it is compared."""
ON_BROKERS = (CELERY, SYNC, DRAMATIQ, FASTSTREAM, ASYNC, FASTSTREAM_OUTBOX)
"""The order of the turns, in which each pair is adjacent."""


def on_broker(broker: str) -> list[Contestant]:
    return [contestant.on(broker) for contestant in ON_BROKERS if any(contestant in pair for pair in PAIRS[broker])]


SESSION = Contestant("session", "reliamq", _RELIAMQ, phases=("full", "rate", "key"))
PRODUCTION = Contestant("production", "reliamq, production profile", _RELIAMQ, _PRODUCTION)
PGQUEUER_SESSION = Contestant("pgqueuer-session", "pgqueuer", _PGQUEUER, {"library": "session"})

ASYNCPG_SESSION = Contestant("asyncpg-session", "reliamq", _RELIAMQ, _ON_ASYNCPG)
PGQUEUER_ASYNCPG_SESSION = Contestant("pgqueuer-asyncpg-session", "pgqueuer", _PGQUEUER, _ON_ASYNCPG)

ASYNCPG = Contestant("asyncpg", "reliamq", _RELIAMQ, {"library": "asyncpg"}, phases=("full", "rate", "key"))
BATCH = Contestant("batch", "reliamq, `Batch()`", _RELIAMQ, {"library": "asyncpg", "batch": True})
PGQUEUER = Contestant("pgqueuer", "pgqueuer", _PGQUEUER, {"library": "asyncpg"})

DJANGO = Contestant("django", "reliamq", f"{_PACKAGE}.django:DjangoJob")

ASYNCPG_ONE_PROCESS = ASYNCPG.in_one_process()
PGQUEUER_ONE_PROCESS = PGQUEUER.in_one_process()
RELEASED_SESSION = SESSION.released()
RELEASED_ASYNCPG = ASYNCPG.released()


@dataclass(frozen=True)
class Group:
    """Contestants on the same database library. The throughput of each is divided by that of `peer`."""

    title: str
    contestants: tuple[Contestant, ...]
    peer: Contestant | None


GROUPS = (
    Group("SQLAlchemy on psycopg", (SESSION, RELEASED_SESSION, PGQUEUER_SESSION), PGQUEUER_SESSION),
    Group("SQLAlchemy on asyncpg", (ASYNCPG_SESSION, PGQUEUER_ASYNCPG_SESSION), PGQUEUER_ASYNCPG_SESSION),
    Group("asyncpg", (ASYNCPG, RELEASED_ASYNCPG, BATCH, PGQUEUER), PGQUEUER),
    Group("asyncpg, one process", (ASYNCPG_ONE_PROCESS, PGQUEUER_ONE_PROCESS), PGQUEUER_ONE_PROCESS),
    Group("Django", (DJANGO,), None),
)

# Neighbors run one after the other, so the pairs whose ratios matter most are next to each other.
ON_POSTGRESQL = (
    RELEASED_SESSION,
    SESSION,
    PGQUEUER_SESSION,
    ASYNCPG_SESSION,
    PGQUEUER_ASYNCPG_SESSION,
    RELEASED_ASYNCPG,
    ASYNCPG,
    PGQUEUER,
    BATCH,
    ASYNCPG_ONE_PROCESS,
    PGQUEUER_ONE_PROCESS,
    DJANGO,
)
OTHERS = (PRODUCTION, SYNC.with_sentry(), ASYNC.with_sentry(), PRODUCTION.with_sentry())
"""Further choices of `python -m benchmarks.job`."""
