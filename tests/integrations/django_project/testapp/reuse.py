"""The tests that `test_connection_reuse.py` runs on PostgreSQL. `manage.py test` does not discover them."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial, wraps
from unittest import mock

import psycopg
from anyio.from_thread import start_blocking_portal
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from django.dispatch import receiver
from pydantic import BaseModel
from sqlalchemy import text
from testapp.handlers import Query, queries
from testapp.models import Note
from testapp.tests.case import Case, database_with, sql

from reliamq import Backoff, Delivery
from reliamq.django import app, outbox
from tests.support.outbox import running
from tests.support.waiting import wait_until

KINDS = ("transaction", "repeatable", "async")
STATE = """
    SELECT session_user, current_user, (SELECT array_agg(name || '=' || setting ORDER BY name) FROM pg_settings
        WHERE name ~ '^(search_path|TimeZone|work_mem|application_name|default_transaction_.*)$'),
      to_regclass('pg_temp.leftover'), (SELECT count(*) FROM pg_prepared_statements),
      (SELECT count(*) FROM pg_cursors), (SELECT count(*) FROM pg_listening_channels()),
      (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
"""
HIDDEN_CHANGES = """
    SET work_mem = '77MB'; SET application_name = 'changed'; SET default_transaction_isolation = 'serializable';
    CREATE TEMPORARY TABLE leftover (); PREPARE leftover AS SELECT 1; DECLARE leftover CURSOR WITH HOLD FOR SELECT 1;
    SELECT pg_advisory_lock(7); SET SESSION AUTHORIZATION pg_monitor; SET ROLE pg_read_all_stats
"""


class Job(BaseModel):
    number: int


jobs = {kind: app.topic(f"reuse-{kind}", Job) for kind in KINDS}
functions: list[Callable[[], object]] = []
outcomes: dict[int, object] = {}
attempts: list[int] = []
receivers: list[Callable[[object], object]] = []


@receiver(connection_created)
def set_up(connection: object, **_: object) -> None:
    for function in receivers:
        function(connection)


def call(job: Job, delivery: Delivery) -> None:
    attempts.append(delivery.attempt)
    outcomes[job.number] = functions[job.number]()


async def call_async(job: Job, delivery: Delivery) -> None:
    await sync_to_async(call)(job, delivery)


for kind, topic in jobs.items():
    effects = "repeatable" if kind == "async" else kind
    retry = Backoff(first=timedelta(milliseconds=1))
    app.handler(topic, group="reuse", effects=effects, retry=retry, concurrency=1)(
        call_async if kind == "async" else call
    )


@contextmanager
def worker() -> Iterator[Callable[..., object]]:
    """Run a worker, and yield a function that calls its argument in a handler, and returns the result."""

    def in_handler(function: Callable[[], object], kind: str = "repeatable") -> object:
        number = len(functions)
        functions.append(function)
        portal.call(jobs[kind].publish, Job(number=number))
        wait_until(lambda: number in outcomes)
        return outcomes[number]

    attempts.clear()
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(app),
        portal.wrap_async_context_manager(running(partial(app.run_worker, groups=["reuse"]))),
    ):
        yield in_handler


def query(statement: str, alias: str = "default") -> tuple:
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone() if cursor.description else ()


def process_id(alias: str = "default") -> int:
    return query("SELECT pg_backend_pid()", alias)[0]


def with_process_id(function: Callable[[], object], alias: str = "default") -> Callable[[], tuple[int, object]]:
    return lambda: (process_id(alias), function())


def on_driver(statement: str, alias: str = "default") -> Callable[[], object]:
    """Return a function whose SQL reliamq cannot see, as it cannot see that of a stored function."""
    return lambda: connections[alias].connection.execute(statement).statusmessage


def after_reuse(
    in_handler: Callable, first: Callable, second: Callable, kind: str = "repeatable", alias: str = "default"
) -> object:
    """Run two handlers until they get the same connection, and return the result of the second."""

    def run_both() -> list:
        before, _ = in_handler(with_process_id(first, alias), kind)
        wait_until_idle(before)
        after, result = in_handler(with_process_id(second, alias), kind)
        wait_until_idle(after)
        return [result] if before == after else []

    return wait_until(run_both)[0]


def select_after_reuse(columns: str, **options: object) -> object:
    """Select on a reused connection of the second alias, which has these `OPTIONS`."""
    change = on_driver(f"SET ROLE NONE; {HIDDEN_CHANGES}", "other")
    with mock.patch.dict(connections["other"].settings_dict, OPTIONS=options), worker() as in_handler:
        return after_reuse(in_handler, change, partial(query, f"SELECT {columns}", "other"), alias="other")


def activity(process: int) -> list[str]:
    return [row[0] for row in sql(text(f"SELECT state || query FROM pg_stat_activity WHERE pid = {process}"))]


def wait_until_idle(process: int) -> None:
    wait_until(lambda: any(row.startswith("idle") and "RESET ALL" in row for row in activity(process)))


def wait_until_closed(process: int) -> None:
    wait_until(lambda: not activity(process))


def count_connections() -> int:
    """Return how many connections three handlers use."""

    def driver() -> object:
        connection.ensure_connection()
        return connection.connection

    with worker() as in_handler:
        return len({in_handler(driver) for _ in range(3)})


class ReuseCase(Case):
    def setUp(self) -> None:
        super().setUp()
        self.enterContext(mock.patch("reliamq.django.reuse.MAX_AGE_SECONDS", 3600))

    def assert_not_reused(self, function: Callable[[], object]) -> None:
        with worker() as in_handler:
            process, _ = in_handler(with_process_id(function))
            wait_until_closed(process)


class ResetTests(ReuseCase):
    def test_a_reused_connection_has_no_session_state(self) -> None:
        read_state = partial(query, STATE)

        with worker() as in_handler:
            new = in_handler(read_state)
            for kind in KINDS:
                changes = HIDDEN_CHANGES.partition("; SET SESSION")[0] if kind == "transaction" else HIDDEN_CHANGES
                assert after_reuse(in_handler, on_driver(changes), read_state, kind) == new
            process = in_handler(process_id)

        wait_until_closed(process)
        assert set(attempts) == {1}


class ChangedDjangoTests(ReuseCase):
    """Imitates versions of Django that open connections differently."""

    def replace_method(self, function: Callable[..., object]) -> None:
        original = getattr(DatabaseWrapper, function.__name__)
        setattr(DatabaseWrapper, function.__name__, wraps(original)(function))
        self.addCleanup(setattr, DatabaseWrapper, function.__name__, original)

    def test_there_is_no_reuse_if_opening_sets_further_state(self) -> None:
        original = DatabaseWrapper.get_new_connection

        def get_new_connection(wrapper: DatabaseWrapper, parameters: dict) -> object:
            wrapper.session_token = object()
            return original(wrapper, parameters)

        self.replace_method(get_new_connection)
        with worker() as in_handler:
            assert len({in_handler(process_id) for _ in range(3)}) == 3

    def test_there_is_no_reuse_if_opening_takes_other_arguments(self) -> None:
        def connect(wrapper: DatabaseWrapper) -> None:
            wrapper.close_at = 0
            wrapper.connection = wrapper.get_new_connection(conn_params=wrapper.get_connection_params())
            wrapper.set_autocommit(True)

        self.replace_method(connect)
        self.assert_not_reused(lambda: None)


class ReuseTests(ReuseCase):
    def test_the_settings_of_django_and_of_receivers_are_applied_again(self) -> None:
        receivers.append(lambda connection: connection.cursor().execute("SET search_path = shop, public"))
        self.addCleanup(receivers.clear)
        settings = "current_setting('TimeZone'), current_setting('search_path'), current_setting('work_mem')"

        state = select_after_reuse(f"current_user, {settings}", assume_role="pg_monitor", options="-c work_mem=5MB")

        assert state == ("pg_monitor", connection.timezone_name, "shop, public", "5MB")

    def test_a_role_from_the_connection_options_is_restored(self) -> None:
        assert select_after_reuse("current_user", options="-c role=pg_monitor") == ("pg_monitor",)

    def test_the_server_still_detects_a_lost_client(self) -> None:
        with worker() as in_handler:
            add = partial(outbox.add, queries, Query())
            seconds = after_reuse(in_handler, add, partial(query, "SHOW tcp_keepalives_idle"), "transaction")

        assert seconds == ("10",)

    def test_a_lock_ends_with_its_handler(self) -> None:
        with worker() as in_handler:
            process, _ = in_handler(with_process_id(on_driver("SELECT pg_advisory_lock(7)")))
            wait_until_idle(process)

            assert sql(text("SELECT pg_try_advisory_xact_lock(7)")) == [(True,)]

    def test_each_alias_has_its_own_connections(self) -> None:
        with worker() as in_handler:
            after_reuse(in_handler, on_driver(HIDDEN_CHANGES, "other"), lambda: None, alias="other")
            other = in_handler(partial(process_id, "other"))
            wait_until_idle(other)

            assert in_handler(process_id) != other

    def test_a_handler_that_selects_another_database_gets_a_connection_to_it(self) -> None:
        def on_other_database() -> tuple:
            with mock.patch.dict(connections["other"].settings_dict, NAME="template1"):
                return query("SELECT current_database()", "other")

        with worker() as in_handler:
            wait_until_idle(in_handler(partial(process_id, "other")))

            assert in_handler(on_other_database) == ("template1",)
            assert in_handler(partial(query, "SELECT current_database()", "other")) != ("template1",)

    def test_what_a_reset_cannot_undo_closes_the_connection(self) -> None:
        leftovers = []

        def leave_iterator_open() -> None:
            leftovers.append(Note.objects.iterator(chunk_size=1))
            next(leftovers[-1])

        def set_locally() -> None:
            with transaction.atomic():  # afterwards, the setting is empty instead of missing
                query("SET LOCAL shop.tenant = 'acme'")

        Note.objects.create(text="")
        changes = [
            leave_iterator_open,
            set_locally,
            partial(query, "SELECT set_config('shop.tenant', 'acme', true)"),
            on_driver("LISTEN news"),
            on_driver("BEGIN"),
            lambda: setattr(connection.connection, "read_only", True),
            lambda: setattr(connection.connection, "is_set_up", True),
            lambda: connection.connection.adapters.register_loader("int4", psycopg.types.string.TextLoader),
        ]
        with worker() as in_handler:
            for change in changes:
                with self.subTest(change=change):
                    wait_until_closed(in_handler(with_process_id(change))[0])

    def test_a_listener_that_a_receiver_adds_is_not_added_twice(self) -> None:
        receivers.append(lambda connection: connection.connection.add_notice_handler(repr))
        self.addCleanup(receivers.clear)

        self.assert_not_reused(lambda: None)

    def test_a_backend_that_opens_connections_itself_gets_new_ones(self) -> None:
        original = DatabaseWrapper.get_new_connection

        with mock.patch.object(DatabaseWrapper, "get_new_connection", lambda *arguments: original(*arguments)):
            self.assert_not_reused(lambda: None)

    def test_connections_with_prepared_statements_are_not_reused(self) -> None:
        with database_with(OPTIONS={"prepare_threshold": 0, "server_side_binding": True}):
            self.assert_not_reused(lambda: None)

    def test_a_session_that_a_login_trigger_sets_up_is_not_reused(self) -> None:
        body = "BEGIN SET work_mem = '9MB'; END"
        query(f"CREATE FUNCTION set_up() RETURNS event_trigger LANGUAGE plpgsql AS $$ {body} $$")
        query("CREATE EVENT TRIGGER set_up ON login EXECUTE FUNCTION set_up()")
        self.addCleanup(query, "DROP FUNCTION set_up CASCADE")

        self.assert_not_reused(lambda: None)

    def test_a_failed_handler_closes_its_connection(self) -> None:
        used = []

        def fail_once() -> None:
            used.append(process_id())
            if len(used) % 2:
                raise RuntimeError("the first attempt fails")

        with worker() as in_handler:
            for kind in KINDS:
                in_handler(fail_once, kind)
                wait_until_closed(used[-2])

    def test_a_connection_that_ends_while_it_is_idle_uses_up_no_attempt(self) -> None:
        with worker() as in_handler:
            for seconds in (0, 3600):  # with and without a ping
                for kind in KINDS:
                    process = in_handler(process_id, kind)
                    wait_until_idle(process)
                    query(f"SELECT pg_terminate_backend({process}, 60000)")

                    with mock.patch("reliamq.django.session_reset.RECENT_SECONDS", seconds):
                        assert in_handler(process_id, kind) != process

        assert set(attempts) == {1}

    def test_an_idle_connection_that_no_longer_answers_is_replaced(self) -> None:
        with worker() as in_handler, mock.patch("reliamq.django.session_reset.RECENT_SECONDS", 0):
            process = in_handler(process_id)
            wait_until_idle(process)
            os.kill(process, signal.SIGSTOP)
            try:
                assert in_handler(process_id) != process
            finally:
                os.kill(process, signal.SIGCONT)

        assert set(attempts) == {1}

    def test_an_idle_connection_to_a_server_that_has_become_read_only_is_replaced(self) -> None:
        def configure(change: str) -> None:
            query(f"ALTER SYSTEM {change}")
            query("SELECT pg_reload_conf()")
            wait_until(lambda: query("SHOW default_transaction_read_only") == ("off" if "RESET" in change else "on",))
            connection.close()  # the server accepts a new connection only after it has signaled all sessions
            connection.ensure_connection()

        with worker() as in_handler, mock.patch("reliamq.django.session_reset.RECENT_SECONDS", 0):
            process = in_handler(process_id)
            wait_until_idle(process)
            configure("SET default_transaction_read_only = on")
            try:
                assert in_handler(process_id) != process
            finally:
                configure("RESET default_transaction_read_only")

    def test_an_idle_connection_is_closed_when_it_expires(self) -> None:
        with worker() as in_handler:
            process = in_handler(process_id)
            wait_until_idle(process)

            with mock.patch("reliamq.django.reuse.MAX_AGE_SECONDS", 0):
                wait_until_closed(process)

    def test_a_child_process_does_not_take_the_connections_of_its_parent(self) -> None:
        def process_id_in_child() -> int:
            reader, writer = os.pipe()
            if (child := os.fork()) == 0:
                try:
                    os.write(writer, str(process_id()).encode())
                finally:
                    os._exit(0)
            os.close(writer)
            os.waitpid(child, 0)
            with open(reader) as output:
                return int(output.read())

        with worker() as in_handler:
            process = in_handler(process_id)
            wait_until_idle(process)

            assert in_handler(process_id_in_child) != process
