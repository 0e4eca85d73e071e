"""Determines the service that a process belongs to."""

from __future__ import annotations

from reliamq.deployment.registry.entries import Service
from reliamq.extensions import AppContext

__all__ = ["identify_service"]


async def identify_service(app: AppContext) -> Service:
    """Return the application's service. This raises no database error, and takes at most a few seconds."""
    return Service(app.get_settings().source)
