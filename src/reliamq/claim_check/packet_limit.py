"""Checks that MySQL and MariaDB accept the statement that adds a large body to the outbox."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.claim_check.transform import Transforms
from reliamq.database import MYSQL
from reliamq.settings import masked
from reliamq.spi import Finding, Severity

__all__ = ["audit_packet_limit"]

STATEMENT_BYTES = 2 * 1024 * 1024
"""Room for the rest of the statement, including the key and the headers."""


async def audit_packet_limit(engine: AsyncEngine, transforms: Transforms) -> Sequence[Finding]:
    """Return a finding if `max_allowed_packet` is too small for the largest body that a topic allows."""
    if engine.dialect.name not in MYSQL:
        return []

    async with engine.connect() as connection:
        found = int(await connection.scalar(text("SELECT @@max_allowed_packet")))

    largest = max(transforms.values(), key=lambda transform: transform.max_body_bytes)
    required = 2 * largest.max_body_bytes + STATEMENT_BYTES  # escaping can double the size of a binary value
    if found >= required:
        return []

    subject = f"database {masked(engine.url.render_as_string())}"
    why = f"Adding a large body of topic '{largest.topic}' to the outbox can fail with a lost connection."
    fix = f"Set max_allowed_packet = {required} on the server, or lower the claim check's max_body_bytes."
    return [Finding(Severity.NOTE, subject, "max_allowed_packet", str(found), f"at least {required}", why, fix)]
