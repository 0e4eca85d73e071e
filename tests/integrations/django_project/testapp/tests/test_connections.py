"""Stale connections are closed around every handler, in the thread that has them."""

from django.db import transaction
from testapp.handlers import Query, queries, used
from testapp.tests.case import Case, database_with, work_until

from reliamq.django import app, outbox
from tests.support.waiting import wait_until

GROUPS = ["async", "lease", "repeatable", "transaction"]


def add_queries(times: int) -> None:
    used.clear()
    with transaction.atomic(using=app.alias):
        for _ in range(times):
            outbox.add(queries, Query())


def are_closed() -> bool:
    return all(wrapper.connection is None for _, wrapper, _ in used)


class ConnectionTests(Case):
    def test_by_default_no_handler_leaves_a_connection_open(self) -> None:
        add_queries(1)

        work_until(lambda: len(used) == 4 and are_closed())

        assert sorted(group for group, *_ in used) == GROUPS

    def test_persistent_connections_are_reused_until_they_expire_or_their_thread_ends(self) -> None:
        add_queries(20)
        with database_with(CONN_MAX_AGE=None):
            work_until(lambda: len(used) == 80)
        async_connections = {(wrapper, raw) for group, wrapper, raw in used if group == "async"}

        assert len(async_connections) < 20
        wait_until(lambda: all(wrapper.connection is None for group, wrapper, _ in used if group != "async"))

        for wrapper, _ in async_connections:  # their threads live on
            wrapper.close_at = 0
        add_queries(1)
        work_until(lambda: len(used) == 4)

        assert {raw for *_, raw in used}.isdisjoint(raw for _, raw in async_connections)
        for wrapper, _ in async_connections:  # Django removes the test database
            wrapper.inc_thread_sharing()
            wrapper.close()
