"""Sets up and tears down the harness for plain `def` tests."""

from __future__ import annotations

import inspect
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Engine, MetaData, event
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.app import Internals, Reliamq
from reliamq.backends import open_backend
from reliamq.runtime.signatures import signature_of
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.testing._sync.database import OwnDatabase, open_database
from reliamq.testing._sync.plan import OwnInfrastructure, OwnPlan, without_notifications
from reliamq.testing._sync.rows import NewRows, create_tables
from reliamq.testing._sync.runner import Runner
from reliamq.testing._sync.stage import SyncStage
from reliamq.testing.staging.late_messages import checking_flask_requests, failing_on_late_messages

__all__ = ["run_sync", "sync_fixture"]

DJANGO_FIXTURES = {"db", "transactional_db", "live_server"}


@contextmanager
def run_sync(
    app: Reliamq, bind: object = None, *, start: datetime | None = None, deliver_twice: bool = False
) -> Iterator[SyncStage]:
    """Run an application in the test harness, on the test's own database: `with run_sync(app, engine) as stage`.

    Missing tables of reliamq are created. Older rows in them are ignored, and new rows are deleted after the block.
    During the block, a lifespan starts no worker and no relay, and the application's own broker is not touched.

    Args:
        app: The application, which must be closed.
        bind: The test's `Engine`, `AsyncEngine`, `Connection`, session or sessionmaker, or Flask-SQLAlchemy's extension
            or application. If it leads to a connection, handlers join that connection's transaction. Omit it with
            Django.
        start: See `run`.
        deliver_twice: See `run`.

    Raises:
        ConfigurationError: An argument is invalid, the application is open or has tenants, or Django's database is not
            a test database.
    """
    plan = _create_plan(app, bind, start, deliver_twice)
    own = Internals(app).create_test_database() if bind is None else None

    with open_database(bind) if own is None else nullcontext(own) as database, _staged(plan, database) as stage:
        yield stage


def sync_fixture(
    app: Reliamq,
    bind: object = None,
    *,
    metadata: MetaData | None = None,
    start: datetime | None = None,
    deliver_twice: bool = False,
) -> Any:
    """Return an autouse pytest fixture that applies `run_sync` to each test: `stage = sync_fixture(app, engine)`.

    From this call on, the application runs only in the test harness. A lifespan therefore starts no worker and no
    relay, even in a fixture with a wider scope.

    Args:
        app: The application.
        bind: What `run_sync` takes, or the name of a fixture that provides it, or a function that returns it and whose
            parameters are fixtures. Omit it with pytest-django.
        metadata: Your tables. Their `create_all` then also creates reliamq's, for fixtures that run before this one.
        start: See `run`.
        deliver_twice: See `run`.
    """
    plan = _create_plan(app, bind, start, deliver_twice)
    need(isinstance(metadata, MetaData | None), "sync_fixture: metadata", "like Base.metadata", metadata)
    if isinstance(bind, str) and "://" in bind:
        raise ConfigurationError("sync_fixture: bind is a URL; pass the tests' engine, or the name of a fixture")
    if metadata is not None:
        event.listen(metadata, "after_create", lambda _, connection, **__: create_tables(app, connection))

    between_tests = Runner(partial(_plan_between_tests, plan, bind))
    Internals(app).replace_on_demand(between_tests)

    def stage(request: pytest.FixtureRequest) -> Iterator[SyncStage]:
        request.config.add_cleanup(between_tests.close)
        if bind is None and not _enable_django_database(app, request):
            opening = _staged(plan, None)
        else:
            opening = run_sync(app, _resolve(bind, request), start=start, deliver_twice=deliver_twice)

        with opening as harness:
            yield harness

    return pytest.fixture(stage, autouse=True)


def _create_plan(app: Reliamq, bind: object, start: datetime | None, deliver_twice: bool) -> OwnPlan:
    plan = OwnPlan(app, start=start, deliver_twice=deliver_twice)
    if app.tenants is not None:
        raise ConfigurationError(
            "a synchronous test has one database, but the application has tenants; use reliamq.testing.fixture or run, "
            "which give each tenant its own"
        )
    if bind is None and not Internals(app).has_own_transactions:
        raise ConfigurationError("the test harness needs the tests' database; pass their engine, connection or session")
    return plan


@contextmanager
def _staged(plan: OwnPlan, database: OwnDatabase | None) -> Iterator[SyncStage]:
    app = plan.app
    internals = Internals(app)

    with failing_on_late_messages(), checking_flask_requests(), ExitStack() as stack:
        stack.callback(internals.replace_on_demand, internals.replace_on_demand(None))
        if app.is_open:
            raise ConfigurationError(
                "the application is already open, and its relay could take the test's messages; enter run_sync before "
                "the test client, or use sync_fixture, and call reliamq.sync.close() after an earlier publish"
            )

        # This infrastructure applies until the harness opens, which most tests never need
        backend = open_backend(f"memory://{uuid.uuid4().hex}", app.settings.backends)
        infrastructure = OwnInfrastructure(without_notifications(app.settings), backend)
        infrastructure.own = database
        stack.enter_context(app.running_in(infrastructure))

        if database is not None:
            rows = NewRows(app, database)
            stack.callback(rows.remove_all)
            plan = replace(plan, own=database, rows=rows)

        runner = Runner(lambda: nullcontext(plan))
        stack.callback(runner.close)
        internals.replace_on_demand(runner)

        # Endpoints may depend on the lifespan, and `outbox.add` on the test's schema registry or object store
        if internals.has_lifespan or any(topic.codec.needs_unwrap for topic in app.topics.values()):
            runner.open()

        stage = SyncStage(plan, runner)
        try:
            yield stage
        finally:
            stage._is_closed = True


@contextmanager
def _plan_between_tests(plan: OwnPlan, bind: object) -> Iterator[OwnPlan]:
    """Yield the plan for fixtures with a wider scope, which have a database only if it depends on no fixture."""
    if not isinstance(bind, Engine | AsyncEngine):
        yield plan
        return

    with open_database(bind) as database:
        rows = NewRows(plan.app, database)
        yield replace(plan, own=database, rows=rows)
        rows.remove_all()


def _resolve(bind: object, request: pytest.FixtureRequest) -> object:
    if isinstance(bind, str):
        value = request.getfixturevalue(bind)
        if value is None:
            raise ConfigurationError(
                f"fixture '{bind}' provides no value; pass a function to sync_fixture, such as lambda {bind}: engine"
            )
        return value

    if inspect.isfunction(bind):
        return bind(*map(request.getfixturevalue, signature_of(bind).parameters))
    return bind


def _enable_django_database(app: Reliamq, request: pytest.FixtureRequest) -> bool:
    """Set up pytest-django's database if the test may use the one with reliamq's tables, and return whether it may."""
    mark = request.node.get_closest_marker("django_db")
    aliases = getattr(request.cls, "databases", ())  # one of Django's test cases
    if not aliases and (mark or DJANGO_FIXTURES.intersection(request.fixturenames)):
        request.getfixturevalue("db")
        aliases = (mark and mark.kwargs.get("databases")) or ["default"]

    return aliases == "__all__" or getattr(app, "alias", None) in aliases
