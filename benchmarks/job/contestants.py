"""The contestants of the main job. This module imports none of their libraries."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Self

from tests.system.upgrade.released import LATEST_RELEASE

from benchmarks.job.workload import PHASES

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
        one_process: Whether the relay and the worker run in the producer's process.
        version: The version of reliamq that its processes import: `today` or a commit.
    """

    name: str
    title: str
    job: str
    options: Mapping[str, object] = field(default_factory=dict)
    phases: tuple[str, ...] = ("full", "rate", "idle")
    one_process: bool = False
    version: str = "today"

    def label(self, metric: str) -> str:
        """Return the label of one of its metrics in the figures."""
        return f"{metric}: {self.name}"

    def at(self, commit: str, *phases: str) -> Self:
        """Return the same contestant on another version of reliamq, optionally with other phases."""
        return replace(self, name=f"{self.name}@{commit}", version=commit, phases=phases or self.phases)

    def in_one_process(self) -> Self:
        return replace(self, name=f"{self.name}-one-process", one_process=True, phases=("full", "idle"))


SESSION = Contestant("session", "reliamq (default)", _RELIAMQ, phases=tuple(PHASES))
PRODUCTION = Contestant("production", "reliamq, production profile", _RELIAMQ, {"profile": "production"})
BESIDE_IDLE_TOPICS = Contestant("idle-topics", "reliamq", f"{_PACKAGE}.idle_topics:IdleTopicsJob", phases=("full",))
PGQUEUER_SESSION = Contestant("pgqueuer-session", "pgqueuer", _PGQUEUER, {"library": "session"})

_ON_ASYNCPG = {"library": "session", "driver": "asyncpg"}
ASYNCPG_SESSION = Contestant("asyncpg-session", "reliamq", _RELIAMQ, _ON_ASYNCPG)
PGQUEUER_ASYNCPG_SESSION = Contestant("pgqueuer-asyncpg-session", "pgqueuer", _PGQUEUER, _ON_ASYNCPG)
FASTSTREAM_OUTBOX = Contestant("faststream-outbox", "faststream-outbox", f"{_PACKAGE}.faststream_outbox:FaststreamJob")

ASYNCPG = Contestant("asyncpg", "reliamq", _RELIAMQ, {"library": "asyncpg"}, phases=tuple(PHASES))
BATCH = Contestant("batch", "reliamq, `Batch()`", _RELIAMQ, {"library": "asyncpg", "batch": True})
PGQUEUER = Contestant("pgqueuer", "pgqueuer", _PGQUEUER, {"library": "asyncpg"})

DJANGO = Contestant("django", "reliamq", f"{_PACKAGE}.django:DjangoJob")

ASYNCPG_ONE_PROCESS = ASYNCPG.in_one_process()
PGQUEUER_ONE_PROCESS = PGQUEUER.in_one_process()
RELEASED_SESSION = SESSION.at(LATEST_RELEASE, "idle")
RELEASED_DJANGO = DJANGO.at(LATEST_RELEASE, "full")


@dataclass(frozen=True)
class Group:
    """Contestants on the same database library. The throughput of each is divided by that of `peer`."""

    title: str
    contestants: tuple[Contestant, ...]
    peer: Contestant | None


SESSIONS = Group("SQLAlchemy on psycopg", (SESSION, PRODUCTION, PGQUEUER_SESSION), PGQUEUER_SESSION)
ASYNCPG_SESSIONS = Group(
    "SQLAlchemy on asyncpg", (ASYNCPG_SESSION, PGQUEUER_ASYNCPG_SESSION, FASTSTREAM_OUTBOX), PGQUEUER_ASYNCPG_SESSION
)
CONNECTIONS = Group("asyncpg", (ASYNCPG, BATCH, PGQUEUER), PGQUEUER)
DJANGO_ALONE = Group("Django", (DJANGO,), None)
GROUPS = (SESSIONS, ASYNCPG_SESSIONS, CONNECTIONS, DJANGO_ALONE)

# Neighbors run one after the other, so the pairs whose ratios matter most are next to each other.
ON_POSTGRESQL = (
    RELEASED_SESSION,
    PRODUCTION,
    SESSION,
    PGQUEUER_SESSION,
    FASTSTREAM_OUTBOX,
    ASYNCPG_SESSION,
    PGQUEUER_ASYNCPG_SESSION,
    ASYNCPG,
    PGQUEUER,
    BATCH,
    ASYNCPG_ONE_PROCESS,
    PGQUEUER_ONE_PROCESS,
    DJANGO,
    RELEASED_DJANGO,
)
ON_OTHER_BROKERS = (replace(SESSION, phases=("full", "rate", "idle")), RELEASED_SESSION)
