"""Decides how durable the broker must be, and refuses one that is not before it gets a message (S3)."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.app.findings import log_findings
from reliamq.spi import Backend, Capabilities, Durability, DurabilityError, Severity, TopicSpec

__all__ = ["check_shelter", "default_durability"]


def default_durability(capabilities: Capabilities) -> Durability:
    """Return what a broker must offer if the settings do not say it."""
    if capabilities.default_durability is not None:
        return capabilities.default_durability
    return Durability.REPLICATED if capabilities.networked else capabilities.durability


async def check_shelter(backend: Backend, specs: Sequence[TopicSpec], required: Durability) -> None:
    """Declare the topics and audit the broker.  Raises DurabilityError if it can lose messages, and must not."""
    async with backend.storage() as storage:
        findings = dict.fromkeys([*await storage.declare(specs), *await storage.audit(specs)])
    losing = [one for one in findings if one.severity is Severity.LOSES]
    if losing and required > Durability.DEVELOPMENT:
        raise DurabilityError(losing)
    log_findings(list(findings), required)
