"""Decides how durable the broker must be, and refuses one that is not before it gets a message (S3)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from reliamq.brokers.findings import log_findings
from reliamq.settings import Settings
from reliamq.spi import Backend, Capabilities, Durability, DurabilityError, Finding, Severity, TopicSpec

__all__ = ["default_durability", "on_broker", "required_on", "verify_durability"]


def default_durability(capabilities: Capabilities) -> Durability:
    """Return what a broker must offer if the settings do not say it."""
    if capabilities.default_durability is not None:
        return capabilities.default_durability
    return Durability.REPLICATED if capabilities.networked else capabilities.durability


def required_on(backend: Backend, settings: Settings) -> Durability:
    """Return what a broker must offer."""
    return default_durability(backend.capabilities) if settings.durability is None else settings.durability


async def verify_durability(
    backend: Backend, specs: Sequence[TopicSpec], required: Durability, *, name: str | None = None
) -> None:
    """Declare the topics and audit the broker.  Raises DurabilityError if it can lose messages, and must not.

    name: the broker's, if the application has several.
    """
    async with backend.storage() as storage:
        found = [*await storage.declare(specs), *await storage.audit(specs)]
        capabilities = backend.capabilities
        if not specs and default_durability(capabilities) < required <= capabilities.durability:
            # A relay without topics publishes too, and this broker offers such a durability only on request
            probed = await storage.audit([TopicSpec("reliamq.durability", durability=required)])
            found += [finding for finding in probed if finding.severity is Severity.LOSES]
    findings = dict.fromkeys(found if name is None else on_broker(name, found))
    losing = [one for one in findings if one.severity is Severity.LOSES]
    if losing and required > Durability.DEVELOPMENT:
        raise DurabilityError(losing)
    log_findings(list(findings), required, "this broker" if name is None else f"broker '{name}'")


def on_broker(name: str, findings: Iterable[Finding]) -> Sequence[Finding]:
    """Return the findings with the name of their broker, for an application that has several."""
    return [replace(one, subject=f"broker '{name}', {one.subject}") for one in findings]
