"""Users with exactly the permissions in docs/brokers/rabbitmq.md work, and fail with one permission less."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import Reliamq, outbox
from reliamq.database import open_engine
from reliamq.settings import Settings
from reliamq.spi import NotPermitted
from tests.support.broker_app import running_worker
from tests.support.forked_cli import run_forked
from tests.support.servers.rabbitmq import PASSWORD, RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]

Rights = Mapping[str, str]
NOTHING = dict.fromkeys(("configure", "write", "read"), "^$")
DECLARES = dict.fromkeys(NOTHING, r"^(TOPIC|TOPIC/facts|GROUP@TOPIC.*|reliamq\..*|amq\.default)$")
PUBLISHES = NOTHING | {"write": r"^(TOPIC|amq\.default)$", "read": "^TOPIC/facts$"}
WORKS = {
    "configure": r"^reliamq\..*$",
    "write": r"^(GROUP@TOPIC.*|reliamq\..*|amq\.default)$",
    "read": r"^(GROUP@TOPIC.*|reliamq\..*|TOPIC/facts)$",
}
"""As the documentation has them."""
APPLICATION = """
from pydantic import BaseModel
from reliamq import Reliamq

class OrderPlaced(BaseModel):
    order: int

app = Reliamq()
orders = app.topic("TOPIC", OrderPlaced, key=lambda order: str(order.order))

@app.handler(orders, group="accounting", effects="repeatable")
async def apply_order(order: OrderPlaced) -> None: ...
"""


class OrderPlaced(BaseModel):
    order: int
    account: str


@dataclass
class Place:
    """A cluster, and a topic of it.  handled: numbers of orders."""

    rabbitmq: RabbitmqCluster
    folder: Path
    topic: str = field(default_factory=lambda: f"orders-{uuid.uuid4()}")
    handled: list[int] = field(default_factory=list)

    def named(self, text: str) -> str:
        """With the names of this topic and its group."""
        return text.replace("GROUP", "accounting").replace("TOPIC", self.topic)

    @contextmanager
    def user(self, rights: Rights) -> Iterator[str]:
        """The cluster's URL for a user with these rights."""
        with self.rabbitmq.user(**{right: self.named(names) for right, names in rights.items()}) as name:
            query = f"lanes=1&management_url={self.rabbitmq.management_url}"
            yield f"rabbitmq://{name}:{quote(PASSWORD, safe='')}@{','.join(self.rabbitmq.addresses)}?{query}"

    def app(self, url: str) -> Reliamq:
        """As in the README."""
        app = Reliamq(Settings(broker=url, database=f"sqlite:///{self.folder}/orders.db"))
        orders = app.topic(self.topic, OrderPlaced, key=lambda order: order.account)

        @app.handler(orders, group="accounting", effects="transaction")
        async def apply_order(order: OrderPlaced, session: AsyncSession) -> None:
            self.handled.append(order.order)

        return app


@pytest.fixture
async def place(rabbitmq: RabbitmqCluster, tmp_path: Path) -> Place:
    """Declared by a user who may do that."""
    place = Place(rabbitmq, tmp_path)
    with place.user(DECLARES) as url:
        async with place.app(url):
            pass
    return place


async def test_with_the_documented_rights_an_application_publishes_relays_works_and_is_audited(place: Place) -> None:
    """Where all is declared, nobody needs the right to configure it."""
    with place.user(PUBLISHES) as url:
        app = place.app(url)
        async with app, open_engine(str(app.settings.database)) as engine:
            orders = app.topics[place.topic]
            await orders.publish(OrderPlaced(order=1, account="a"))
            async with AsyncSession(engine) as session, session.begin():
                outbox.add(session, orders, OrderPlaced(order=2, account="b"))
            await relay_all(app, engine)
    with place.user(WORKS) as url:
        app = place.app(url)
        async with app, running_worker(app):
            await eventually(lambda: sorted(place.handled) == [1, 2])
            assert [status.dead_letters for status in (await app.status()).groups] == [0]
    with place.user(NOTHING) as url:
        assert await place.app(url).audit()


async def relay_all(app: Reliamq, engine: AsyncEngine) -> None:
    stop = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        with anyio.fail_after(60):
            while True:
                async with engine.connect() as connection:
                    if not await connection.scalar(text("SELECT count(*) FROM reliamq_outbox")):
                        break
                await anyio.sleep(0.1)
        stop.set()


async def test_each_right_that_lacks_ends_the_start_and_is_named(place: Place) -> None:
    lanes, own, default = "GROUP@TOPIC.*", r"reliamq\..*", r"amq\.default"
    lacking = {
        "exchange 'TOPIC'": PUBLISHES | {"write": f"^{default}$"},
        "exchange 'amq.default'": PUBLISHES | {"write": "^TOPIC$"},
        "queue 'TOPIC/facts'": PUBLISHES | {"read": "^$"},
        "configure access to queue 'reliamq.dead-letters'": WORKS | {"configure": "^$"},
        "write access to exchange 'GROUP@TOPIC/members'": WORKS | {"write": f"^({own}|{default})$"},
        "write access to queue 'reliamq.member-": WORKS | {"write": f"^({lanes}|{default})$"},
        "read access to queue 'reliamq.member-": WORKS | {"read": f"^({lanes}|TOPIC/facts)$"},
        "read access to queue 'GROUP@TOPIC/0'": WORKS | {"read": f"^({own}|TOPIC/facts)$"},
    }
    for name, rights in lacking.items():
        with place.user(rights) as url, anyio.fail_after(30):
            assert place.named(name) in await refusal(place.app(url))


async def refusal(app: Reliamq) -> str:
    """What a worker says that ends with its start."""
    said = ""
    try:
        async with app:
            await app.run_worker(anyio.Event())
    except* NotPermitted as group:
        said = str(group.exceptions)
    return said


@pytest.mark.parametrize(
    ("command", "rights", "name"),
    [
        (
            ["run", "orders:app"],
            WORKS | {"read": r"^(reliamq\..*|TOPIC/facts)$"},
            "read access to queue 'GROUP@TOPIC/0'",
        ),
        (["relay", "orders:app"], PUBLISHES | {"write": r"^amq\.default$"}, "write access to exchange 'TOPIC'"),
        (
            ["publish", "TOPIC", "--file", "orders.ndjson", "--app", "orders:app"],
            NOTHING,
            "read access to queue 'TOPIC/facts'",
        ),
        (["audit", "orders:app"], None, "there is no virtual host 'closed' for user"),
    ],
    ids=["run", "relay", "publish", "audit"],
)
async def test_commands_end_with_code_2_and_one_line_that_names_the_right(
    place: Place, command: list[str], rights: Rights | None, name: str
) -> None:
    (place.folder / "orders.py").write_text(APPLICATION.replace("TOPIC", place.topic))
    (place.folder / "orders.ndjson").write_text('{"order": 1}')
    with place.user(rights or NOTHING) as url:
        broker = url if rights is not None else url.replace("?", "/closed?")
        environment = {**os.environ, "RELIAMQ_BROKER": broker, "RELIAMQ_DATABASE": "sqlite:///orders.db"}
        done = run_forked(
            [place.named(part) for part in command], folder=place.folder, files=place.folder, environment=environment
        )
    assert done.returncode == 2, done.stderr
    assert place.named(name) in done.stderr.splitlines()[-1]
