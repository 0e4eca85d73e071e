"""Audits the statement that a database's proxy keeps sessions. It can be refuted, but never verified."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database.urls import keeps_sessions
from reliamq.parts._acceptance import proxy_statement
from reliamq.runtime.errors import summarize_error
from reliamq.settings import masked
from reliamq.spi import Finding, Severity

__all__ = ["audit_proxy"]


async def audit_proxy(engine: AsyncEngine, url: str) -> Sequence[Finding]:
    """Return a finding if the engine's URL, as configured, has `proxy_keeps_sessions`."""
    if not keeps_sessions(url):
        return []

    stated = proxy_statement(f"database {masked(engine.url.render_as_string())}")
    try:
        if not await _shares_sessions(engine):
            return [stated]
    except (SQLAlchemyError, OSError) as error:
        cause = summarize_error(error)
        problem = f"{stated.setting} is set, but could not be tested ({cause})"
        return [
            replace(stated, severity=Severity.UNSEEN, found=f"stated, but a test failed ({cause})", problem=problem)
        ]

    why = "The proxy moves connections between sessions, so settings and locks reach other clients."
    fix = f"Remove {stated.setting}, or use the direct endpoint."
    problem = f"{stated.setting} is set, but the proxy does not keep sessions"
    return [replace(stated, severity=Severity.LOSES, found="stated wrongly", why=why, fix=fix, problem=problem)]


async def _shares_sessions(engine: AsyncEngine) -> bool:
    processes = []
    async with engine.connect() as first, engine.connect() as second:
        for connection in (first, second, first):
            processes.append(await connection.scalar(text("SELECT pg_backend_pid()")))
            await connection.rollback()

    before, other, after = processes
    return bool(before == other or before != after)
