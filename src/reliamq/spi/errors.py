"""All errors of reliamq.

    ReliamqError
    ├─ ConfigurationError      code, settings or rights must be corrected first
    │  ├─ UnknownScheme · MissingExtra · BrokenPlugin · NotPermitted
    │  └─ HandlerSignatureError · DuplicateHandler
    ├─ DurabilityError         the broker could lose messages: .findings
    ├─ PublishError            .topic .message_id
    │  ├─ Rejected             certain: not stored (Unroutable · TooLarge · InvalidMessage · StorageFull)
    │  └─ Unconfirmed          unknown: perhaps stored; publish it again with the same id
    ├─ DeliveryError           .group .message_id: LeaseLost · Undecodable
    ├─ OutboxError             TransactionRequired
    ├─ NotSupported            the broker cannot do this
    ├─ StoreUnavailable        leases or locks cannot be reached; the request may have been carried out
    └─ BrokerUnavailable       nothing was published; it is safe to wait and try again

`Rejected` and `Unconfirmed` are different classes, because only a rejected message may be forgotten (P2).

`RetryAfter` and `DeadLetter`, which a handler raises on purpose, are no errors: a user's `except ReliamqError`
must not catch them.  They are in `reliamq.handlers`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from reliamq.spi._open_files import name_exhaustion
from reliamq.spi.outcomes import InDoubt, Rejection, RejectionReason

if TYPE_CHECKING:  # durability checks its values, and so imports the errors
    from reliamq.spi.durability import Finding


class ReliamqError(Exception):
    """The base of all errors that reliamq raises."""


class ConfigurationError(ReliamqError):
    """Code or settings ask for something impossible.  The same call fails again until somebody corrects them."""


class UnknownScheme(ConfigurationError):
    """No installed backend serves this kind of URL, such as `kafka://`."""

    def __init__(self, scheme: str, known: Sequence[str]) -> None:
        self.scheme, self.known = scheme, tuple(known)
        super().__init__(f"no backend serves '{scheme}://'; installed backends serve: {', '.join(known) or 'none'}")


class MissingExtra(ConfigurationError):
    """A client library is not installed.  backend: the backend, or the kind of database, that needs it."""

    def __init__(self, backend: str, module: str, install: str) -> None:
        self.backend, self.module, self.install = backend, module, install
        super().__init__(f"'{backend}' needs the module '{module}', which is not installed; run: {install}")


class BrokenPlugin(ConfigurationError):
    """An installed backend cannot be loaded, or does not do what `reliamq.spi.BackendHooks` asks."""

    def __init__(self, plugin: str, fault: str) -> None:
        self.plugin, self.fault = plugin, fault
        super().__init__(f"plugin '{plugin}' is broken: {fault}")


class NotPermitted(ConfigurationError):
    """The broker or database refuses this user something that reliamq needs.

    When a process starts, this error ends it at once, because waiting does not help.  When the process has worked
    before, a backend raises BrokerUnavailable instead and tries again, because somebody may give the right back.
    url: the URL of the server, without secrets.
    right: the missing right in the words of the server, such as `Write on topic 'orders'`.
    remedy: the command that grants the right, or where to read about it.
    """

    def __init__(self, url: str, right: str, remedy: str) -> None:
        self.url, self.right, self.remedy = url, right, remedy
        super().__init__(f"{url}: this user lacks a right: {right}; {remedy}")


class HandlerSignatureError(ConfigurationError):
    """A function was registered as a handler, but reliamq cannot call it, or has no value for a parameter.

    parameter: the name of the wrong parameter; None: the function as a whole is wrong.
    """

    def __init__(self, handler: str, parameter: str | None, fault: str) -> None:
        self.handler, self.parameter, self.fault = handler, parameter, fault
        subject = "it" if parameter is None else f"parameter '{parameter}'"
        super().__init__(f"handler {handler}: {subject} {fault}")


class DuplicateHandler(ConfigurationError):
    """Two handlers of one group are registered for the same type of message."""

    def __init__(self, topic: str, group: str, message_type: str, first: str, second: str) -> None:
        self.topic, self.group, self.message_type = topic, group, message_type
        super().__init__(
            f"topic '{topic}', group '{group}': type '{message_type}' is handled by {first} and again by {second}; "
            "give the second its own group, or one of them another type"
        )


class DurabilityError(ReliamqError):
    """The broker is less durable than the application requires (S3)."""

    def __init__(self, findings: Sequence[Finding]) -> None:
        self.findings = tuple(findings)
        lines = "\n".join(f"  - {finding}" for finding in findings)
        super().__init__(f"the broker would lose messages as it is configured:\n{lines}")

    @property
    def passing(self) -> bool:
        """True if all findings usually disappear by themselves, so that waiting helps."""
        return all(finding.passing for finding in self.findings)


class PublishError(ReliamqError):
    """The broker did not confirm a message."""

    def __init__(self, topic: str, message_id: str, detail: str) -> None:
        self.topic, self.message_id, self.detail = topic, message_id, detail
        super().__init__(f"message {message_id} to topic '{topic}': {detail}")


class Rejected(PublishError):
    """The message is certainly not stored.  It may be forgotten or corrected."""


class Unroutable(Rejected):
    """The message is not stored: its topic does not exist, or has no group that would receive the message (P3)."""


class TooLarge(Rejected):
    """The message is not stored, because it is larger than the topic or the broker allows (P6)."""


class InvalidMessage(Rejected):
    """The message is not stored, because its body, key, id or headers are wrong, or the broker finds it malformed."""


class StorageFull(Rejected):
    """The message is not stored, because the disk or the memory of the broker is full."""


class Unconfirmed(PublishError):
    """Nobody knows whether the message is stored.  Publish it again with the same id, and never drop it."""


class DeliveryError(ReliamqError):
    """A message was delivered to a group and cannot be handled now.  The two subclasses say why."""

    def __init__(self, group: str, message_id: str, detail: str) -> None:
        self.group, self.message_id, self.detail = group, message_id, detail
        where = f" in group '{group}'" if group else ""
        super().__init__(f"message {message_id}{where}: {detail}")


class LeaseLost(DeliveryError):
    """The lease of an effect or a lock ran out; another worker may have it.  For a lock, `message_id` is its name."""


class Undecodable(DeliveryError):
    """The bytes of a message do not fit the models of its topic.  The message becomes a dead letter at once (C11)."""


class OutboxError(ReliamqError):
    """The outbox was used in a way in which it cannot keep its promises."""


class TransactionRequired(OutboxError):
    """A message was added to the outbox without a transaction (O1), or a handler ended that of its session (I2)."""


class NotSupported(ReliamqError):
    """The broker cannot do what was asked."""


class BrokerUnavailable(ReliamqError):
    """The broker cannot be reached or opened.  Nothing was published, and it is safe to wait and try again.

    url: the URL of the broker, without secrets.
    """

    def __init__(self, url: str, detail: str) -> None:
        self.url = url
        self.detail = name_exhaustion(detail)
        super().__init__(f"{url}: {self.detail}")


class StoreUnavailable(ReliamqError):
    """The store of leases or locks cannot be reached, or does not keep them as safely as it must.

    The request may have been carried out.  Asking again is safe, because a lease that was granted runs out by itself.
    url: the URL of the store, without secrets.
    """

    def __init__(self, url: str, detail: str) -> None:
        self.url = url
        self.detail = name_exhaustion(detail)
        super().__init__(f"{url}: {self.detail}")


_BY_REASON: dict[RejectionReason, type[Rejected]] = {
    RejectionReason.UNROUTABLE: Unroutable,
    RejectionReason.TOO_LARGE: TooLarge,
    RejectionReason.INVALID: InvalidMessage,
    RejectionReason.STORAGE_FULL: StorageFull,
}


def publish_error(topic: str, outcome: Rejection | InDoubt) -> PublishError:
    """Return the exception that tells the publisher of a message why it was not confirmed (P2)."""
    kind = _BY_REASON.get(outcome.reason, Rejected) if isinstance(outcome, Rejection) else Unconfirmed
    error = kind(topic, outcome.message_id, outcome.detail)
    error.__cause__ = outcome.cause
    return error
