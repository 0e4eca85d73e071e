"""Lets an operator tell an application that a group or a broker is gone for good."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.state.changes import drop_brokers, drop_groups
from reliamq.deployment.state.checks.former_brokers import find_former_brokers
from reliamq.deployment.state.layout import Layout
from reliamq.extensions import AppContext
from reliamq.group_catalog.tags import change_tags
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, ReliamqError

__all__ = ["forget_former_brokers", "forget_group"]

logger = logging.getLogger("reliamq.deployment")

TAG_TIMEOUT_SECONDS = 30.0


async def forget_group(app: AppContext, topic: str, group: str) -> None:
    """Record that a group was deleted on purpose. Call this after the broker has deleted it. It is safe to repeat.

    The group is no longer declared on a new broker, reported, or expected by reconciliation. Other services follow
    within about a minute, or when they next start. An application that still declares the group creates it again.

    Raises:
        OSError: A database is unreachable. This may also be a SQLAlchemy error.
    """
    backend = brokers_of(app.get_backend()).backend_for(topic)

    async with app.create_databases() as databases:
        if databases.has_outbox:
            from reliamq.group_catalog.storage import DeploymentStore

            store = DeploymentStore(databases)
            if topic not in app.topics and (record := (await store.read()).topics.get(topic)):
                backend = Layout(app).backend_named(record.broker_name) or backend

            await store.retire([(topic, group)])
            await store.update(lambda state: drop_groups(state, [(topic, group)]))

    await asyncio.gather(*(_tag_removed(member, topic, group) for member in members_of(backend)))


async def _tag_removed(backend: Backend, topic: str, group: str) -> None:
    try:
        async with asyncio.timeout(TAG_TIMEOUT_SECONDS):
            await change_tags(backend, topic, lambda tags: tags.remove(group, time.time()))
    except (ReliamqError, OSError) as error:
        logger.warning(
            "cannot tell other services that group '%s' of topic '%s' is retired, so their reconciliation may still "
            "expect it; run the command again: %s",
            group,
            topic,
            summarize_error(error),
        )


async def forget_former_brokers(app: AppContext, *, dry_run: bool) -> Sequence[str]:
    """Stop reporting the brokers that the application has left, and return their URLs without secrets.

    Their groups are still declared on the current broker when the application next starts.

    Raises:
        OSError: The database is unreachable. This may also be a SQLAlchemy error.
        BrokerUnavailable: The current broker is unreachable.
        ConfigurationError: A relay with the production profile still uses such a broker.
    """
    async with app.create_databases() as databases:
        if not databases.has_outbox:
            return []

        from reliamq.deployment.relays.queries import forget_relays
        from reliamq.group_catalog.storage import DeploymentStore

        urls = await forget_relays(app, databases, dry_run=dry_run)
        store = DeploymentStore(databases)
        former = await find_former_brokers(Layout(app), await store.read())
        if former and not dry_run:
            await store.update(lambda state: drop_brokers(state, former))

    urls += [broker.url for broker in former if not broker.is_drained]
    return list(dict.fromkeys(urls))
