"""An `on_dead_letter` hook uses the ORM, and leaves no connection open."""

from unittest import mock

from django.db import connections, transaction
from testapp.handlers import Query, queries
from testapp.models import Note
from testapp.tests.case import Case, notes, work_until

from reliamq import DeadLetter
from reliamq.django import app, outbox


class HookTests(Case):
    def test_sync_and_async_hooks_write_rows(self) -> None:
        self.enterContext(mock.patch.object(app._registry, "dead_letter_hooks", []))
        self.enterContext(mock.patch("testapp.handlers.record_connection", side_effect=DeadLetter("unwanted")))
        used = []

        @app.on_dead_letter
        def write(record) -> None:
            with transaction.atomic(using=app.alias):
                Note.objects.create(text="sync")
            used.append(connections[app.alias])

        @app.on_dead_letter
        async def write_async(record) -> None:
            await Note.objects.acreate(text="async")

        with transaction.atomic(using=app.alias):
            outbox.add(queries, Query())
        work_until(lambda: notes().count("sync") >= 4 and notes().count("async") >= 4)  # one for each group

        assert all(wrapper.connection is None for wrapper in used)
