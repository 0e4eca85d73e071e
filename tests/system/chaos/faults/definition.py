"""How a fault is defined: a context manager that injects it, states what is expected, and heals it."""

import time
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field

BROKER = "broker"
DATABASE = "database"
LONGER_THAN_LEASES = 20


@dataclass
class Expectation:
    """What must be true while a fault lasts.

    Attributes:
        seconds: The fault lasts at least this long, and longer while the rest is not true yet.
        progress: Whether the healthy part of the system can handle all messages meanwhile.
        timed_progress: Whether that includes delayed messages and the schedule.
        unready: Hosts that must fail /readyz.
        cause: A word that a warning of reliamq must contain: on each of ``unready``, or else on any host.
    """

    seconds: float = LONGER_THAN_LEASES
    progress: bool = False
    timed_progress: bool = True
    unready: list = field(default_factory=list)
    cause: str | None = None


@dataclass(frozen=True)
class AllowedLoss:
    """A server may have lost what it confirmed between two moments on the monotonic clock.

    Attributes:
        is_shared: Whether the server is both broker and database, so that messages and effects went back together.
    """

    server: str
    since: float
    until: float
    is_shared: bool = False


class Scene:
    """The deployment as a fault sees it.

    Attributes:
        worker, relay: The victims, chosen by the seed.
        losses: Set by ``allow_loss``.
        restarted: Whether the fault itself restarted the application's processes.
        details: What a random fault has chosen.
    """

    def __init__(self, deployment, timeline, random):
        self.deployment = deployment
        self.network = deployment.network
        self.broker = deployment.broker
        self.not_applicable = deployment.not_applicable
        self.database = deployment.database
        self.services = deployment.services
        self.note = timeline.add
        self.random = random

        self.worker = random.choice(deployment.workers)
        self.relay = random.choice(deployment.relays)
        self.losses = []
        self.restarted = False
        self.details = ""

    def allow_loss(self, server, since):
        """Declare that a server, which must be down now, has lost its writes since a moment."""
        self.losses.append(AllowedLoss(server, since, time.monotonic(), is_shared=self.broker is self.database))

    def allow_loss_by_guarantee(self, fault_name):
        """Allow a loss in the broker, which must be down now, if its own guarantee does."""
        if fault_name in self.broker.may_lose:
            self.allow_loss(BROKER, since=0)


@dataclass(frozen=True)
class Fault:
    """A row of the matrix. ``target`` is the part that it hits: worker, relay, broker, database or several."""

    name: str
    title: str
    target: str
    inject: Callable


CATALOG = {}


def fault(name, title, *, target):
    """Register a generator that takes a Scene and yields an Expectation."""

    def register(function):
        CATALOG[name] = Fault(name, title, target, contextmanager(function))
        return function

    return register
