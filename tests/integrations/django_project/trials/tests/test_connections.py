"""Stale connections are closed around every handler, in the thread that has them."""

import time
from collections.abc import Callable

from django.db import transaction
from trials.handlers import Query, queries, used
from trials.tests.case import Case, database_with, work_until

from reliamq.django import app, outbox

GROUPS = ["async", "lease", "repeatable", "transaction"]


def ask_each_handler(times: int) -> None:
    used.clear()
    with transaction.atomic(using=app.alias):
        for _ in range(times):
            outbox.add(queries, Query())


def eventually(is_so: Callable[[], bool]) -> None:
    ends = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < ends
        time.sleep(0.02)


def are_closed() -> bool:
    return all(wrapper.connection is None for _, wrapper, _ in used)


class ConnectionTests(Case):
    def test_by_default_no_handler_leaves_a_connection_open(self) -> None:
        ask_each_handler(1)

        work_until(lambda: len(used) == 4 and are_closed())

        assert sorted(group for group, *_ in used) == GROUPS

    def test_lasting_connections_are_used_again_and_closed_when_they_are_old_or_their_thread_ends(self) -> None:
        ask_each_handler(20)
        with database_with(CONN_MAX_AGE=None):
            work_until(lambda: len(used) == 80)
        of_async = {(wrapper, raw) for group, wrapper, raw in used if group == "async"}

        assert len(of_async) < 20
        eventually(lambda: all(wrapper.connection is None for group, wrapper, _ in used if group != "async"))

        for wrapper, _ in of_async:  # their threads live on
            wrapper.close_at = 0
        ask_each_handler(1)
        work_until(lambda: len(used) == 4)

        assert {raw for *_, raw in used}.isdisjoint(raw for _, raw in of_async)
        for wrapper, _ in of_async:  # Django removes the test database
            wrapper.inc_thread_sharing()
            wrapper.close()
