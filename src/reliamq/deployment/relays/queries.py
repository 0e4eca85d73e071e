"""What the records of relays mean for commands, and for the deployment state."""

from __future__ import annotations

from reliamq.deployment.relays.comparison import Comparison
from reliamq.deployment.relays.rules import LIVE_SECONDS, is_live, must_wait
from reliamq.deployment.relays.storage import change_relays, read_relays
from reliamq.extensions import AppContext
from reliamq.spi import ConfigurationError, Finding
from reliamq.stores import Databases

__all__ = ["find_unrelated_broker", "forget_relays", "has_unrelated_relays", "is_production_database"]


async def has_unrelated_relays(app: AppContext, databases: Databases) -> bool:
    """Return whether the database's production relays use, or have last used, a broker unrelated to this process's."""
    return bool(await Comparison(app).read_conflicts(databases))


async def is_production_database(app: AppContext, databases: Databases) -> bool:
    """Return whether production relays run on the database, or have last run there with an unrelated broker."""
    return any(map(is_live, await read_relays(databases))) or await has_unrelated_relays(app, databases)


async def find_unrelated_broker(app: AppContext, databases: Databases) -> Finding | None:
    """Return why a relay with the settings of this process would wait, or None."""
    comparison = Comparison(app)
    for conflict in await comparison.read_conflicts(databases):
        if must_wait(comparison.record(), conflict, is_production=comparison.is_production, was_renewed=False):
            return comparison.describe(conflict)
    return None


async def forget_relays(app: AppContext, databases: Databases, *, dry_run: bool) -> list[str]:
    """Remove the records of stopped relays with unrelated brokers, and return the URLs of those brokers.

    Raises:
        ConfigurationError: Such a relay is running.
    """
    conflicts = await Comparison(app).read_conflicts(databases)
    for conflict in conflicts:
        if is_live(conflict.relay):
            raise ConfigurationError(
                f"a relay with the production profile has used {conflict.url} on this database in the last "
                f"{LIVE_SECONDS:g} s; check RELIAMQ_DATABASE, or stop those relays first if their broker is gone"
            )

    if conflicts and not dry_run:
        await change_relays(databases, {}, [conflict.relay.name for conflict in conflicts])
    return [conflict.url for conflict in conflicts]
