"""Adds the runs of an application's schedules to its outbox, beside a worker."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.app.registry import Registry
from reliamq.parts.clock import Clock
from reliamq.settings import Settings

if TYPE_CHECKING:
    from reliamq.app.tenants.sites import Sites


@asynccontextmanager
async def keeping_schedules(
    registry: Registry, settings: Settings, sites: Sites | None, clock: Clock
) -> AsyncIterator[None]:
    yield
