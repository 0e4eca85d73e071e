"""Routers collect handlers across modules, and a worker can run a subset of the handlers."""

from __future__ import annotations

import inspect
from datetime import UTC, datetime, timedelta
from functools import partial

import anyio
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Batch, CircuitBreaker, ConfigurationError, RateLimit, Reliamq, Router, Topic
from reliamq.spi import DuplicateHandler, HandlerSignatureError
from reliamq.testing import run
from tests.support.local_app import Order, app as app, broker as broker
from tests.support.outbox import running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Mailer:
    def __init__(self):
        self.sent = []


async def ignore(order: Order) -> None: ...


async def test_an_application_runs_the_handlers_and_schedules_of_nested_routers(app):
    orders = Topic("orders", Order)
    billing = Router(group="billing")

    @billing.handler(orders, effects="transaction")
    async def bill(order: Order, session: AsyncSession, mailer: Mailer) -> None:
        mailer.sent.append(f"invoice {order.number}")

    @billing.handler(orders, group="audit", effects="repeatable")
    def audit(order: Order, mailer: Mailer) -> None:
        mailer.sent.append(f"audit {order.number}")

    @billing.every("0 3 * * *")
    async def report(mailer: Mailer) -> None:
        mailer.sent.append("report")

    everything = Router(group="unused")
    everything.include_router(billing)
    mailer = Mailer()
    app.provide(Mailer, mailer)
    app.include_router(everything)

    async with run(app, start=datetime(2030, 1, 1, tzinfo=UTC)) as stage:
        await stage.publish(orders, Order(number=1))
        await stage.advance(hours=4)

    assert sorted(mailer.sent) == ["audit 1", "invoice 1", "report"]
    assert [handler.group for handler in app.handlers] == ["billing", "audit", "schedule.report"]


@pytest.mark.parametrize("method", ["handler", "every"])
def test_a_router_has_the_options_and_defaults_of_the_application(method):
    def defaults(owner):
        parameters = inspect.signature(getattr(owner, method)).parameters
        return {name: parameter.default for name, parameter in parameters.items() if name != "group"}

    assert defaults(Router) == defaults(Reliamq)


def test_options_reach_the_handler(app):
    options = {
        "concurrency": 3,
        "timeout": timedelta(seconds=7),
        "retry": Backoff(attempts=2),
        "batch": Batch(size=9),
        "outage": CircuitBreaker(on=(OSError,)),
        "rate": RateLimit(5, per=timedelta(seconds=1)),
    }
    router = Router(group="report")

    @router.handler(Topic("orders", Order), effects="repeatable", **options)
    async def report(orders: list[Order]) -> None: ...

    app.include_router(router)

    (handler,) = app.handlers
    assert {name: getattr(handler, name) for name in options} == options


@pytest.mark.parametrize("parent", [Reliamq, Router])
def test_a_handler_that_would_never_run_is_refused(parent):
    router = Router(group="billing")
    parent().include_router(router)

    with pytest.raises(ConfigurationError, match="cannot add ignore to a router that is already included"):
        router.handler(Topic("orders", Order), effects="repeatable")(ignore)
    with pytest.raises(ConfigurationError, match="already included"):
        router.include_router(Router())


def test_invalid_uses_of_a_router_raise_clear_errors(app):
    orders = Topic("orders", Order)
    router = Router()

    with pytest.raises(ConfigurationError, match="no consumer group; pass group="):
        router.handler(orders, effects="repeatable")
    with pytest.raises(TypeError, match="needs effects="):
        router.handler(orders, group="billing")
    with pytest.raises(ConfigurationError, match="a Topic"):
        router.handler("orders", group="billing", effects="repeatable")
    with pytest.raises(ConfigurationError, match="another Router"):
        router.include_router(router)
    with pytest.raises(ConfigurationError, match="a Router"):
        app.include_router(orders)

    router.handler(orders, group="billing", effects="repeatable")(ignore)
    app.include_router(router)
    with pytest.raises(DuplicateHandler):
        app.include_router(router)


def test_a_parameter_that_the_application_does_not_provide_fails_at_inclusion(app):
    router = Router(group="mail")

    @router.handler(Topic("orders", Order), effects="repeatable")
    async def mail(order: Order, mailer: Mailer) -> None: ...

    with pytest.raises(HandlerSignatureError, match="mailer"):
        app.include_router(router)


# --- running a subset ------------------------------------------------------------------------------------------------


def subscribe(app, seen):
    for topic_name, group in [("orders", "billing"), ("orders", "mail"), ("refunds", "billing")]:
        topic = app.topics.get(topic_name) or app.topic(topic_name, Order)

        def recorder(label):
            async def record(order: Order) -> None:
                seen.append(label)

            return record

        app.handler(topic, group=group, effects="transaction")(recorder(f"{topic_name}/{group}"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("selection", "expected"),
    [
        ({"groups": ["billing"]}, ["orders/billing", "refunds/billing"]),
        ({"topics": ["orders"]}, ["orders/billing", "orders/mail"]),
        ({"groups": ["billing"], "topics": ["refunds"]}, ["refunds/billing"]),
    ],
)
async def test_a_worker_runs_its_selection_and_the_other_messages_wait(app, selection, expected):
    seen = []
    subscribe(app, seen)

    async with app:
        for topic in app.topics.values():
            await topic.publish(Order(number=1))

        async with running(partial(app.run_worker, **selection)):
            await eventually(lambda: len(seen) >= len(expected))
        assert sorted(seen) == expected

        async with running(app.run_worker):
            await eventually(lambda: len(seen) >= 3)

    assert sorted(seen) == ["orders/billing", "orders/mail", "refunds/billing"]


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_only_workers_that_handle_a_schedule_add_its_runs(app):
    """Otherwise, the runs would pile up on the broker in spite of `missed="latest"`."""
    runs = []
    app.every("* * * * * *", name="selected")(lambda: runs.append("selected"))
    app.every("* * * * * *", name="other")(lambda: runs.append("other"))

    async with app:
        async with running(partial(app.run_worker, groups=["schedule.selected"]), app.run_relay):
            await eventually(lambda: runs)
        status = await app.status()

    assert set(runs) == {"selected"}
    assert [group.unfinished for group in status.groups if group.group == "schedule.other"] == [0]


@pytest.mark.parametrize(
    ("selection", "error"),
    [
        ({"groups": ["biling"]}, "no handler for group 'biling'; groups with handlers: billing, mail"),
        ({"topics": ["order"]}, "no handler for topic 'order'; topics with handlers: orders, refunds"),
        ({"groups": ["billing", "mail"], "topics": ["refunds"]}, "group 'mail' has no handler for the selected topics"),
        ({"groups": ["mail"], "topics": ["orders", "refunds"]}, "topic 'refunds' has no handler in the selected"),
        ({"groups": "billing"}, "a list of names"),
    ],
)
async def test_a_name_that_selects_nothing_is_refused(app, selection, error):
    subscribe(app, [])

    with pytest.raises(ConfigurationError, match=error):
        await app.run_worker(anyio.Event(), **selection)
