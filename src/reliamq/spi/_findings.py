"""The results of an audit. `reliamq.spi.durability` exports them; they are defined here so that errors can use them."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

__all__ = ["Finding", "Severity"]


class Severity(StrEnum):
    """The severity of an audit finding."""

    LOSES = "loses-messages"
    """Messages can be lost now. The audit fails, and an application does not start (S3)."""
    RISKS = "risks-messages"
    """Messages are safe now, and can be lost after one more fault."""
    UNSEEN = "could-not-be-seen"
    """The setting could not be read, so it is unknown whether messages are safe."""
    NOTE = "note"
    """Informational. No messages can be lost."""
    ACCEPTED = "accepted"
    """The operator has accepted the finding, or has stated what reliamq cannot verify. It is not known to be safe."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A result of an audit: a broker setting that differs from the required value (S2).

    Attributes:
        severity: How serious the finding is.
        subject: The audited resource, such as `topic orders` or `/var/lib/orders.db`.
        setting: The name of the setting.
        found: The live value.
        required: The minimum safe value.
        why: How messages can be lost.
        fix: What to do.
        promise: The label of the affected promise.
        passing: Whether the finding is usually transient, for example until a restarted server has caught up. At
            startup, an application waits for such findings to clear.
        name: The entry of the setting `accepted_findings` that accepts the finding, or empty if none can. The
            application assigns it, and a backend leaves it empty.
        problem: What is wrong with the subject, such as `no worker is running`, without a full stop. If it is empty,
            `summary` says "SETTING is FOUND, but should be REQUIRED". Its wording may change in any release.
    """

    severity: Severity
    subject: str
    setting: str
    found: str
    required: str
    why: str
    fix: str
    promise: str = field(default="S2")
    passing: bool = field(default=False)
    name: str = field(default="", compare=False)
    problem: str = field(default="", compare=False, kw_only=True)

    @property
    def summary(self) -> str:
        """One sentence that names the subject and its problem, without `why` and `fix`."""
        problem = self.problem or f"{self.setting} is {self.found}, but should be {self.required}"
        return f"{self.subject}: {problem}."

    def __str__(self) -> str:
        return f"{self.summary} {self.why} {self.fix}"
