"""Keeps `reliamq dev` away from a database that production uses."""

from __future__ import annotations

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.settings import masked
from reliamq.spi import ConfigurationError

__all__ = ["ProductionDatabase", "refuse_production_database"]


class ProductionDatabase(ConfigurationError):
    """Production uses the database."""


async def refuse_production_database(app: Reliamq) -> None:
    """Raise ProductionDatabase if relays with the production profile use the application's database."""
    async with databases_of(app) as databases:
        if not databases.has_outbox:
            return

        from reliamq.deployment.relays.queries import is_production_database  # it loads SQLAlchemy

        if await is_production_database(Internals(app).context, databases):
            subject = "the tenants' databases" if databases.has_tenants else masked(app.settings.database or "")
            raise ProductionDatabase(
                f"relays with the production profile use {subject}, so `reliamq dev` would run unfinished code on "
                "real data; set RELIAMQ_DATABASE to a development database"
            )
