"""The admin's pages for parked rows and for dead letters."""

import html
import re
import socket
from dataclasses import replace
from datetime import UTC, datetime
from unittest import mock

import anyio
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.db import transaction
from django.test import Client
from sqlalchemy import select, update
from testapp.handlers import Query, queries
from testapp.tests.case import TABLES, Case, dead_letters, notes, sql, work_until

from reliamq import BrokerUnavailable, Topic
from reliamq.consuming import DeadLetterDesk
from reliamq.django import app, failures, outbox
from reliamq.serializers import JsonSchema
from reliamq.spi import DeadLetterRecord
from shop.models import Account
from shop.topics import OrderPlaced, orders

PARKED = "/admin/reliamq/parkedrow/"
DEAD = "/admin/reliamq/deadletter/"
MARKUP = '"><script>alert(1)</script>'
PLACED = OrderPlaced(order=1, account=MARKUP, amount=7)


class Reversed:
    """A serializer that needs no extra."""

    content_type = "application/x-reversed"

    def serialize(self, model: OrderPlaced) -> bytes:
        return model.model_dump_json().encode()[::-1]

    def deserialize(self, body: bytes, model_class: type[OrderPlaced]) -> OrderPlaced:
        return model_class.model_validate_json(body[::-1])


def park(*ids: str) -> None:
    with transaction.atomic(using=app.alias):
        for message_id in ids:
            outbox.add(orders, PLACED, id=message_id)
            outbox.add(queries, Query(), id=message_id)
    sql(update(TABLES["outbox"]).values(parked_at=1.0, attempts=10, error=MARKUP))


def rows() -> set[tuple[str, str, bool]]:
    return {(row.topic, row.message_id, row.parked_at is not None) for row in sql(select(TABLES["outbox"]))}


def add_dead_letters(*ids: str, group: str = "accounting", **fields: object) -> None:
    record = DeadLetterRecord(orders.message(PLACED), group, "charge", MARKUP, MARKUP, 8, datetime.now(UTC), "1")

    async def add() -> None:
        await app.declare()
        async with app.backend.dead_letters() as store:
            records = [
                replace(record, message=replace(orders.message(PLACED, id=message_id), **fields)) for message_id in ids
            ]
            await store.add(records, deadline=anyio.current_time() + 60)

    anyio.run(add)


def events() -> list[tuple[str, str]]:
    return [(row.event, row.message_id) for row in sql(select(TABLES["history_event"]))]


def log() -> list[tuple[str, str, str]]:
    return list(LogEntry.objects.values_list("user__username", "object_id", "change_message"))


class AdminTests(Case):
    def log_in(self, *permissions: str) -> None:
        user = User.objects.create(username="operator", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        self.client.force_login(user)

    def keys(self, page: str) -> list[str]:
        return [html.unescape(key) for key in re.findall(r'name="chosen" value="(.*?)"', self.text(page))]

    def text(self, page: str, **form: object) -> str:
        response = self.client.post(page, form, follow=True) if form else self.client.get(page)
        assert response.status_code == 200
        return response.content.decode()

    def test_a_parked_row_is_requeued_and_one_with_its_id_in_another_topic_is_not(self) -> None:
        park("m1")
        self.log_in("view_parkedrow", "requeue_parkedrow")

        assert "1 requeued." in self.text(PARKED, action="requeue", chosen=self.keys(PARKED)[0])

        assert rows() == {("orders", "m1", False), ("queries", "m1", True)}
        assert log() == [("operator", "m1", "Requeued.")]
        assert "m1 orders" in self.text("/admin/")

    def test_a_body_is_decoded_through_its_topic_without_the_network(self) -> None:
        self.log_in("view_deadletter")
        topics = {"orders": Topic("orders", OrderPlaced, serializer=Reversed())}
        stored = topics["orders"].message(PLACED)
        entries = [
            failures.Entry(None, message, 1, stored.time, "failed")
            for message in (
                replace(stored, body=b"\0\0\0\0\7"),
                replace(stored, content_type="application/vnd.reliamq.claim-check"),
                stored,
            )
        ]

        with (
            mock.patch("reliamq.django.admin.app", topics=topics),
            mock.patch("reliamq.django.admin.run_operation", return_value=entries),
        ):
            text = self.text(DEAD)

        assert html.escape('"amount":7') in text
        assert "it is in the object store" in text
        assert "The body is invalid" in text

    def test_dropping_needs_confirmation(self) -> None:
        park("m1")
        add_dead_letters("m1")
        self.log_in("view_parkedrow", "drop_parkedrow", "view_deadletter", "drop_deadletter")

        for page in (PARKED, DEAD):
            keys = self.keys(page)
            assert "permanently?" in self.text(page, action="drop", chosen=keys)
            assert self.keys(page) == keys
            assert "There are no" in self.text(page, action="drop", chosen=keys, confirmed="yes")
            assert "no longer listed" in self.text(page, action="drop", chosen=keys, confirmed="yes")

        assert (rows(), dead_letters(), len(log())) == (set(), [], 3)
        assert events() == [("dropped", "m1")]

    def test_a_dead_letter_is_replayed_only_to_its_group(self) -> None:
        add_dead_letters("m1", "m2")
        self.log_in("view_deadletter", "replay_deadletter")

        assert "1 replayed." in self.text(DEAD, action="replay", chosen=self.keys(DEAD)[0])
        work_until(Account.objects.exists)

        assert (Account.objects.get().charged, notes()) == (7, [])
        assert ([record.message.id for record in dead_letters()], log()) == (["m2"], [("operator", "m1", "Replayed.")])
        assert events() == [("replayed", "m1")]
        groups = sql(select(TABLES["history_group"]).filter_by(topic="orders", group_name="accounting"))
        assert {row.evidence for row in groups if row.message_type} == {"inbox"}

    def test_a_dead_letter_without_a_handler_stays_until_it_is_replayed_to_another_group(self) -> None:
        add_dead_letters("m1")
        self.log_in("view_deadletter", "replay_deadletter")
        other = next(
            handler.group for handler in app.handlers if handler.topic is orders and handler.group != "accounting"
        )

        assert "has no handler" in self.text(DEAD, action="replay", chosen=self.keys(DEAD), to_group="retired")
        assert "1 replayed." in self.text(DEAD, action="replay", chosen=self.keys(DEAD), to_group=other)

        recorded = {(row.event, row.group_name) for row in sql(select(TABLES["history_event"]))}
        assert recorded == {("dropped", "accounting"), ("replayed", other)}

    def test_a_dead_letter_older_than_the_inbox_window_stays_until_repeats_are_allowed(self) -> None:
        add_dead_letters("m1", time=datetime(2020, 1, 1, tzinfo=UTC))
        self.log_in("view_deadletter", "replay_deadletter")

        assert "could apply it twice" in self.text(DEAD, action="replay", chosen=self.keys(DEAD))
        assert "1 replayed." in self.text(DEAD, action="replay", chosen=self.keys(DEAD), allow_repeats="true")

    def test_a_replay_needs_neither_schema_ids_nor_the_clients_of_topics(self) -> None:
        documents = Topic("documents", OrderPlaced, groups=["archive"], serializer=JsonSchema())
        self.enterContext(mock.patch.dict(app.topics, documents=documents))
        opened = self.enterContext(mock.patch.object(documents.codec, "opened", wraps=documents.codec.opened))
        add_dead_letters("m1")
        self.log_in("view_deadletter", "replay_deadletter")

        assert "1 replayed." in self.text(DEAD, action="replay", chosen=self.keys(DEAD)[0])
        opened.assert_not_called()

    def test_a_truncated_page_lists_the_oldest_dead_letters_of_this_application(self) -> None:
        add_dead_letters(*(f"other {number}" for number in range(101)), group="another-application")
        add_dead_letters(*(f"own {number}" for number in range(101)))
        self.log_in("view_deadletter", "drop_deadletter")

        assert ["own" in key for key in self.keys(DEAD)] == [True] * 100
        assert "Showing the oldest 100." in self.text(DEAD)

    def test_user_input_is_escaped(self) -> None:
        park(MARKUP)
        add_dead_letters(MARKUP)
        self.log_in("view_parkedrow", "drop_parkedrow", "view_deadletter", "drop_deadletter")

        for page in (PARKED, DEAD):
            for text in (self.text(page), self.text(page, action="drop", chosen=self.keys(page))):
                assert "<script>alert" not in text
                assert html.escape(MARKUP) in text

    def test_the_body_of_a_sensitive_topic_is_hidden(self) -> None:
        park("1")
        add_dead_letters("1")
        self.log_in("view_parkedrow", "view_deadletter")

        for page in (PARKED, DEAD):
            assert "amount" in self.text(page)
            with mock.patch.object(orders, "sensitive", True):
                assert "amount" not in self.text(page)

    def test_viewing_needs_a_login_and_a_permission(self) -> None:
        assert [self.client.get(page).status_code for page in (PARKED, DEAD)] == [302, 302]
        self.log_in("view_parkedrow")

        assert [self.client.get(page).status_code for page in (PARKED, DEAD)] == [200, 403]
        assert (PARKED in self.text("/admin/"), DEAD in self.text("/admin/")) == (True, False)

    def test_each_action_needs_its_own_permission_and_a_csrf_token(self) -> None:
        park("m1")
        self.log_in("view_parkedrow", "requeue_parkedrow", "drop_deadletter")
        strict = Client(enforce_csrf_checks=True)
        form = {"chosen": self.keys(PARKED), "confirmed": "yes"}
        strict.cookies = self.client.cookies

        with self.settings(MIDDLEWARE=[name for name in settings.MIDDLEWARE if "csrf" not in name]):
            assert strict.post(PARKED, {**form, "action": "requeue"}).status_code == 403
        assert self.client.post(PARKED, {**form, "action": "drop"}).status_code == 403

        assert 'value="drop"' not in self.text(PARKED)
        assert (rows(), log()) == ({("orders", "m1", True), ("queries", "m1", True)}, [])

    def test_an_unreachable_or_unresponsive_broker_is_reported(self) -> None:
        self.log_in("view_deadletter", "replay_deadletter")
        broker = self.enterContext(socket.socket())
        broker.bind(("127.0.0.1", 0))
        self.use_broker(f"postgresql://user:hidden@127.0.0.1:{broker.getsockname()[1]}/broker")

        refused = self.text(DEAD, action="replay", chosen="any")
        broker.listen()
        with mock.patch.object(failures, "TIMEOUT_SECONDS", 0.2):
            silent = self.text(DEAD)

        assert "Nothing was replayed. The list cannot be read" in refused
        assert "no response within 0.2 s" in silent
        assert ":hidden" not in refused + silent

    def test_a_failed_action_is_reported_and_logged(self) -> None:
        add_dead_letters("m1")
        self.log_in("view_deadletter", "replay_deadletter")

        with mock.patch.object(DeadLetterDesk, "replay", side_effect=BrokerUnavailable("the broker", "it is down")):
            assert "Not all messages were replayed" in self.text(DEAD, action="replay", chosen=self.keys(DEAD))

        assert len(dead_letters()) == 1
        assert log()[0][2].startswith("Possibly replayed")
