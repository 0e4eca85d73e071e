"""Checks whether a broker can provide the required durability at all, regardless of its settings."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.settings import masked
from reliamq.spi import Backend, Durability, Finding, Severity

__all__ = ["audit_durability"]

FIX = "Use embedded:// with a file, or a networked broker."


def audit_durability(backend: Backend, required: Durability | None) -> Sequence[Finding]:
    """Return a finding if the best durability of the broker is `development`, or lower than `required`."""
    best = backend.capabilities.durability
    if best is Durability.DEVELOPMENT:
        return [_development(backend, required)]
    if required is not None and required > best:
        why = "Confirmed messages are less durable than required."
        fix = "Use a more durable broker, or lower the required durability."
        return [_finding(backend, Severity.LOSES, required, why, fix)]
    return []


def _development(backend: Backend, required: Durability | None) -> Finding:
    lost = "All messages are lost when the process ends." if not backend.capabilities.survives_restart else ""
    if required is Durability.DEVELOPMENT:
        why = f"THIS BROKER LOSES MESSAGES, which 'durability = \"development\"' allows. {lost}".strip()
        return _finding(backend, Severity.NOTE, Durability.DEVELOPMENT, why, f"For data that matters: {FIX}")

    why = lost or "A confirmed message may exist only in the memory of one node."
    return _finding(backend, Severity.LOSES, max(required or Durability.FSYNCED, Durability.FSYNCED), why, FIX)


def _finding(backend: Backend, severity: Severity, required: Durability, why: str, fix: str) -> Finding:
    found = backend.capabilities.durability.name.lower()
    subject = f"broker {masked(backend.url)}"
    problem = f"its durability is only '{found}'" if severity is Severity.NOTE else ""
    return Finding(severity, subject, "durability", found, required.name.lower(), why, fix, "P1", problem=problem)
