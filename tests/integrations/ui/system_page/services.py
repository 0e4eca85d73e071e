"""Services in one process, each with a SQLite database and a dashboard on a port. Each lists only its neighbors."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import anyio
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Reliamq, Settings, outbox
from reliamq.ui import Page
from tests.integrations.ui.conftest import PASSWORD, client_of, poll_page
from tests.support.dashboards import serving
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

Route = tuple[str, str, str]
"""A publisher, a topic, and a service that consumes it in a group with its own name."""

CHAIN = [("shop", "orders", "billing"), ("billing", "charges", "ledger")]
TIERS = (
    ("storefront", "mobile-api", "partner-api"),
    ("orders", "accounts", "catalog", "pricing"),
    ("billing", "inventory", "fraud", "loyalty", "search"),
    ("payments", "shipping", "invoicing", "returns"),
    ("ledger", "notifications", "analytics", "tax-reporting"),
)
EVENTS = ("created", "changed", "approved", "rejected", "expired", "closed", "merged", "failed", "synced", "archived")


class Event(BaseModel):
    note: str = ""


def large_system() -> list[Route]:
    """Return 20 services with 200 topics, including replies, cycles, and a service that consumes from all."""
    generator = random.Random(1)
    routes = []
    for index, tier in enumerate(TIERS):
        for name in tier:
            consumers = generator.sample(TIERS[index + 1], 2) if tier is not TIERS[-1] else [name]
            routes += [(name, f"{name}.{event}", generator.choice(consumers)) for event in EVENTS]
            routes.append((name, f"{name}.created", "analytics"))
    replies = [("payments", "payments.approved", "orders"), ("fraud", "fraud.rejected", "orders")]
    return list(dict.fromkeys([*routes, *replies, ("shipping", "shipping.closed", "inventory")]))


def token_of(name: str) -> str:
    return f"the-peer-token-of-{name}"


class System:
    """The services. Replace an entry of `sites` to change what answers at a service's URL."""

    def __init__(self, folder: Path, routes: Sequence[Route]) -> None:
        self.folder = folder
        self.routes = routes
        self.urls = {}
        self.apps = {}
        self.pages = {}
        self.sites = {}
        self._topics = {}

    def create_app(self, name: str, **overrides: object) -> Reliamq:
        routes = [route for route in self.routes if name in (route[0], route[2])]
        neighbors = sorted({other for route in routes for other in (route[0], route[2])} - {name})
        settings = {
            "source": name,
            "broker": f"embedded:///{self.folder}/broker.db",
            "database": f"sqlite:///{self.folder}/{name}.db",
            "outbox": {"keep": "1d"},
            "history": {"keep": "1d"},
            "reconcile": {"every": "1s"},
            "ui": {"password": PASSWORD, "peer_token": token_of(name)},
            "services": {other: self.entry_for(other) for other in neighbors},
        }
        app = Reliamq(Settings(**{**settings, **overrides}))
        topics = {topic: app.topic(topic, Event, key=None) for topic in dict.fromkeys(route[1] for route in routes)}
        self._topics[app] = topics

        for _, topic, consumer in routes:
            if consumer == name:

                @app.handler(topics[topic], group=name, effects="transaction")
                async def handle(event: Event, session: AsyncSession) -> None:
                    if event.note:
                        raise DeadLetter(event.note)

        return app

    def entry_for(self, name: str) -> dict[str, str]:
        return {"url": self.urls[name], "token": token_of(name)}

    async def respond(self, name: str, scope, receive, send) -> None:
        await self.sites[name](scope, receive, send)

    @asynccontextmanager
    async def running(self, *names: str) -> AsyncIterator[None]:
        """Run a worker and a relay for each of these services."""
        stop = anyio.Event()
        async with AsyncExitStack() as stack:
            apps = [await stack.enter_async_context(self.create_app(name)) for name in names]
            tasks = await stack.enter_async_context(anyio.create_task_group())
            for app in apps:
                tasks.start_soon(app.run_relay, stop)
                if app.handlers:
                    tasks.start_soon(app.run_worker, stop)
            yield
            stop.set()

    async def add(self, name: str, topics: Iterable[str], note: str = "") -> None:
        """Add one message to a service's outbox for each entry. A message with a note becomes a dead letter."""
        async with self.create_app(name) as app, app.transaction() as session:
            for topic in topics:
                outbox.add(session, self._topics[app][topic], Event(note=note))

    async def settle(self, name: str, seconds: float = TIMEOUT_SECONDS) -> None:
        """Run a service until its outbox and its groups are empty, and it has checked what it has sent."""
        app = self.apps[name]

        async def is_idle() -> bool:
            status = await app.status()
            return not status.outbox.waiting and not any(group.unfinished for group in status.groups)

        async def is_checked() -> bool:
            status = await app.reconciliation_status()
            with closing(sqlite3.connect(self.folder / f"{name}.db")) as connection:
                sent = {topic for (topic,) in connection.execute("SELECT topic FROM reliamq_outbox_sent")}
            return status is not None and status.checked_at > idle_at and sent <= set(status.topics)

        async with self.running(name):
            await eventually(is_idle, seconds)
            idle_at = datetime.now(UTC)
            await eventually(is_checked, seconds)

    def copy_database(self, source: str, target: str) -> None:
        paths = (self.folder / f"{source}.db", self.folder / f"{target}.db")
        with closing(sqlite3.connect(paths[0])) as original, closing(sqlite3.connect(paths[1])) as copy:
            original.backup(copy)

    async def view(self, name: str, condition: Callable[[dict], object], path: str = "/system") -> dict:
        async with client_of(self.pages[name], auth=("ada", PASSWORD)) as client:
            return await poll_page(client, path, condition)

    async def html(self, name: str, path: str = "/system") -> str:
        async with client_of(self.pages[name], auth=("ada", PASSWORD), headers={"accept": "text/html"}) as client:
            return (await client.get(path)).raise_for_status().text


@asynccontextmanager
async def open_system(folder: Path, routes: Sequence[Route] = CHAIN) -> AsyncIterator[System]:
    system = System(folder, routes)
    names = sorted({name for route in routes for name in (route[0], route[2])})
    # The servers stop first, because a request from a peer would restart a dashboard that is already closed
    async with AsyncExitStack() as pages, AsyncExitStack() as servers:
        for name in names:
            system.urls[name] = await servers.enter_async_context(serving(partial(system.respond, name)))
        for name in names:
            async with system.create_app(name) as app:
                system.apps[name] = app
            system.pages[name] = await pages.enter_async_context(aclosing(Page(app)))
            system.sites[name] = system.pages[name]
        yield system


def by_name(view: dict) -> dict[str, dict]:
    return {service["name"]: service for service in view["services"]}


def readable(view: dict) -> set[str]:
    return {service["name"] for service in view["services"] if service["is_readable"]}


def problems_of(view: dict, name: str) -> str:
    return " ".join(problem["text"] for problem in view["problems"] if problem["service"] == name)
