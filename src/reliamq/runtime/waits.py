"""The reasons for which a process, a relay, a consumer group or a message type waits.

A check adds its reason to the `Waits` of a component, and removes it when the condition has ended. Consumers and relays
obey their `Waits`, and readiness reports them. The status and the dashboard report the reasons that follow from stored
state, as findings whose code is the `Reason`. To find the check behind a reason, search for `Reason.NAME`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from enum import Enum, IntEnum, StrEnum, unique

__all__ = ["Effect", "Reason", "Scope", "Wait", "Waits"]


class Scope(StrEnum):
    """The extent of the work that a reason holds."""

    PROCESS = "process"
    RELAY = "relay"
    GROUP = "group"
    MESSAGE_TYPE = "message type"


class Effect(IntEnum):
    """What a consumer does while its group waits. Each effect includes those before it."""

    NONE = 0
    """Nothing. The check holds the affected work itself."""
    RELEASE = 1
    """It releases its messages and stops receiving, so that its partitions go to other workers."""
    UNSUBSCRIBE = 2
    """It has no subscription, which could create the group again."""
    UNREGISTER = 3
    """The worker's registration omits the group, and its schedule gets no runs."""


@dataclass(frozen=True, slots=True)
class _Definition:
    """The properties of a `Reason`.

    Attributes:
        scope: The extent of the held work.
        cause: The text for readiness, with `{}` for the detail.
        until: The condition that ends the wait, for the troubleshooting page.
        effect: What a consumer does meanwhile.
        is_ready: Whether the process stays ready.
    """

    scope: Scope
    cause: str
    until: str
    effect: Effect = Effect.NONE
    is_ready: bool = False


@unique
class Reason(Enum):
    """Why something waits. If a component has several reasons, readiness reports the first in this order."""

    STOPPED = _Definition(Scope.PROCESS, "it has stopped", until="The worker or the relay is run again.")
    STOPPING = _Definition(
        Scope.PROCESS, "it is stopping", until="Running handlers finish, or `worker.stop_deadline` passes."
    )
    STARTUP_FAILED = _Definition(
        Scope.PROCESS,
        "its startup has failed in the step '{}'",
        until="A later start succeeds. The log or the exception has the cause.",
    )
    STARTUP_STEP = _Definition(
        Scope.PROCESS,
        "it is starting, in the step '{}'",
        until="The [step](#startup-steps) finishes. If it waits for a server, the log names the error.",
    )
    BROKER_UNCHECKED = _Definition(Scope.PROCESS, "it has not answered yet", until="A broker answers.")
    BROKER_UNAVAILABLE = _Definition(Scope.PROCESS, "{}", until="A broker answers again.")
    TOPIC_MOVED = _Definition(
        Scope.PROCESS,
        "{}; the log has the settings broker and previous_broker for it",
        until="The process is deployed with the new broker of the topic.",
    )

    SCHEDULE_TAKEN = _Definition(
        Scope.GROUP,
        "another service has a schedule with this name; the log has the fix",
        until="The process restarts. Its liveness probe fails, so that it does.",
        effect=Effect.UNREGISTER,
    )
    SCHEDULE_UNCONFIRMED = _Definition(
        Scope.GROUP,
        "it cannot check yet whether another service has a schedule with this name",
        until="The broker's metadata and the database can be read.",
        effect=Effect.UNREGISTER,
    )
    METADATA_UNREAD = _Definition(
        Scope.GROUP,
        "it has not read the broker's metadata yet",
        until="The broker answers.",
        effect=Effect.UNSUBSCRIBE,
    )
    GROUP_SUSPENDED = _Definition(
        Scope.GROUP,
        "{}",
        until="You finish or undo the rename or the removal of the group, as the message says.",
        effect=Effect.UNSUBSCRIBE,
    )
    CONNECTING = _Definition(
        Scope.PROCESS, "it is starting", until="The consumer has subscribed, or the relay has made its first claim."
    )
    DATABASE_UNREACHABLE = _Definition(
        Scope.GROUP,
        "its database is unreachable",
        until="The database answers. No attempt is counted meanwhile.",
        effect=Effect.RELEASE,
    )
    SCHEDULE_SHARED = _Definition(
        Scope.GROUP,
        "another worker takes runs of this schedule for {}; give each schedule its own name= in app.every",
        until="Only one function runs under the name of the schedule.",
    )
    ANNOUNCING_TYPES = _Definition(
        Scope.GROUP,
        "the other workers are still learning which types it handles",
        until="The other workers have read its registration, which takes a few seconds.",
    )
    NOT_IN_GROUP = _Definition(
        Scope.GROUP, "it is not in its group", until="The consumer reaches the broker, and joins its group."
    )
    GROUP_PAUSED = _Definition(
        Scope.GROUP, "{} has paused it", until="You run `reliamq resume`.", effect=Effect.RELEASE, is_ready=True
    )
    # It stays ready, or a deploy that removes a handler could never stop the workers that still have it
    LEFT_TO_PEERS = _Definition(
        Scope.GROUP,
        "it leaves its partitions to workers that handle more types",
        until="Those workers stop, fail or leave the group. After a kill, that takes up to 10 s.",
        effect=Effect.RELEASE,
        is_ready=True,
    )

    HANDLED_BY_PEERS = _Definition(
        Scope.MESSAGE_TYPE,
        "only other workers handle {}",
        until="Such a worker receives the messages, or the last one stops. After a kill, that takes 30 s.",
        is_ready=True,
    )
    CIRCUIT_OPEN = _Definition(
        Scope.MESSAGE_TYPE, "the circuit breaker of a handler is open", until="A trial call succeeds.", is_ready=True
    )

    RELAY_OUTAGE = _Definition(
        Scope.RELAY, "it waits for the database or the broker", until="The server answers. The log names the error."
    )
    DATABASE_SILENT = _Definition(
        Scope.RELAY, "the database does not answer", until="The database answers, or the request times out."
    )
    UNRELATED_BROKER = _Definition(
        Scope.RELAY,
        "the database's production relays use another broker; correct the setting database or broker",
        until="It gets their broker, or [they stop](production-profile.md#other-processes-on-the-database).",
    )
    RESTORE_UNFINISHED = _Definition(Scope.RELAY, "{}", until="The restore of the database has finished.")
    TENANTS_UNLISTED = _Definition(
        Scope.RELAY, "it cannot list the tenants", until="The application's tenant function returns."
    )
    NO_TENANT_SERVED = _Definition(
        Scope.RELAY, "it serves no tenant; for example {}", until="The relay of any tenant works."
    )
    RELAY_STANDBY = _Definition(
        Scope.RELAY,
        "the relays of other web processes are active",
        until="An active relay stops or fails.",
        is_ready=True,
    )

    NO_PROGRESS = _Definition(
        Scope.PROCESS,
        "messages are pending, but none was finished for {} s",
        until="A handler succeeds, or the broker confirms a row of the relay.",
    )

    @property
    def code(self) -> str:
        """The name in the output of readiness and on the troubleshooting page."""
        return self.name.lower().replace("_", "-")


_SHUTDOWN = (Reason.STOPPED, Reason.STOPPING)


@dataclass(frozen=True, slots=True)
class Wait:
    """A reason that applies now.

    Attributes:
        subject: The component that waits.
        reason: Why it waits.
        detail: Completes the reason's cause. It must not quote errors, because probes are unauthenticated.
    """

    subject: str
    reason: Reason
    detail: str = ""

    @property
    def description(self) -> str:
        return f"{self.subject}: {self.reason.value.cause.format(self.detail)}"

    def __str__(self) -> str:
        return f"{self.description} [{self.reason.code}]"


class Waits:
    """The reasons for which one component waits now. Only its event loop changes them, and any thread may read them.

    Attributes:
        subject: The name of the component.
        effect: The strongest effect of the reasons.
    """

    def __init__(self, subject: str) -> None:
        self.subject = subject
        self.effect = Effect.NONE
        self._details: dict[Reason, str] = {}
        self._effect_changed = asyncio.Event()

    def __contains__(self, reason: Reason) -> bool:
        return reason in self._details

    @property
    def is_working(self) -> bool:
        """Whether no reason fails readiness, apart from a shutdown."""
        return all(reason.value.is_ready or reason in _SHUTDOWN for reason in self._details)

    def detail_of(self, reason: Reason) -> str | None:
        """Return the detail of a reason, or None if it does not apply."""
        return self._details.get(reason)

    def current(self) -> list[Wait]:
        """Return the waits, in the order of `Reason`."""
        details = self._details.copy()
        return [Wait(self.subject, reason, details[reason]) for reason in Reason if reason in details]

    def add(self, reason: Reason, detail: str = "") -> None:
        self._details[reason] = detail
        self._update_effect()

    def remove(self, reason: Reason) -> None:
        if self._details.pop(reason, None) is not None:
            self._update_effect()

    def update(self, reason: Reason, *, applies: bool, detail: str = "") -> None:
        """Add a reason if it applies, and otherwise remove it."""
        if applies:
            self.add(reason, detail)
        else:
            self.remove(reason)

    def replace(self, reason: Reason | None, detail: str = "") -> None:
        """Make this the only reason, apart from a shutdown. This is for a component that has one check."""
        if reason is not None:
            self.add(reason, detail)
        for other in self._details.keys() - {reason, *_SHUTDOWN} if self._details else ():
            self.remove(other)

    async def wait_for_other_effect(self) -> None:
        """Return when `effect` has changed."""
        await self._effect_changed.wait()

    def _update_effect(self) -> None:
        effect = max((reason.value.effect for reason in self._details), default=Effect.NONE)
        if effect is not self.effect:
            self.effect = effect
            self._effect_changed.set()
            self._effect_changed.clear()
