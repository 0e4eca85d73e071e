"""The views of topics and consumer groups."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import Field
from starlette.exceptions import HTTPException

from reliamq.app import Internals, Reliamq
from reliamq.brokers.groups import UncheckedGroup
from reliamq.topics import type_name
from reliamq.ui.activity import Activity, ActivityCache, Latency, Throughput
from reliamq.ui.overview import GroupRow, GroupSample, OverviewPoller
from reliamq.ui.params import Params

__all__ = [
    "GroupDetail",
    "GroupParams",
    "TopicDetail",
    "TopicList",
    "TopicParams",
    "list_topics",
    "show_group",
    "show_topic",
]


class TopicParams(Params):
    topic: str = Field(max_length=1000)


class GroupParams(TopicParams):
    group: str = Field(max_length=1000)


@dataclass(frozen=True, slots=True)
class TopicRow:
    """One topic.

    Attributes:
        sent_per_second: How many messages outboxes sent, on average in the last minute. Null if it is unknown.
    """

    name: str
    types: list[str]
    sent_per_second: float | None
    groups: list[GroupRow]


@dataclass(frozen=True, slots=True)
class TopicList:
    """The topics of the application, without the internal ones of its schedules and sagas.

    Attributes:
        unchecked: The other groups of these topics, which no figure includes. Null until they are listed.
    """

    topics: list[TopicRow]
    troubles: list[str]
    unchecked: list[UncheckedGroup] | None


@dataclass(frozen=True, slots=True)
class GroupActivity:
    """The recent activity of one consumer group on one topic.

    Attributes:
        history: The samples of this process, taken every ten seconds for up to an hour.
    """

    now: GroupRow
    handled: Throughput
    latency: Latency
    history: list[GroupSample]


@dataclass(frozen=True, slots=True)
class TopicDetail:
    """A topic and its consumer groups.

    Attributes:
        sent: The messages that outboxes have sent. Direct publishes are not counted.
        is_ready: False while throughput and latency are being measured. Repeat the request until it is true.
        unchecked: The topic's other groups, which no figure includes. Null until they are listed.
    """

    name: str
    types: list[str]
    is_sensitive: bool
    sent: Throughput
    groups: list[GroupActivity]
    is_ready: bool
    troubles: list[str]
    unchecked: list[UncheckedGroup] | None


@dataclass(frozen=True, slots=True)
class HandlerRow:
    """A handler of this application."""

    name: str
    type: str
    effects: str
    concurrency: int


@dataclass(frozen=True, slots=True)
class GroupDetail:
    """One consumer group on one topic.

    Attributes:
        handlers: Empty for the group of another service.
        is_ready: False while throughput and latency are being measured. Repeat the request until it is true.
    """

    activity: GroupActivity
    handlers: list[HandlerRow]
    can_pause: bool
    is_ready: bool
    troubles: list[str]


async def list_topics(app: Reliamq, poller: OverviewPoller, cache: ActivityCache) -> TopicList:
    """Combine the polled status of the groups with the activity in the databases."""
    activity = await cache.get(None)
    overview = await poller.overview()

    rows = [
        TopicRow(name, _types(app, name), activity.sent(name).per_second, _groups_of(overview.groups, name))
        for name in Internals(app).user_topics
    ]
    return TopicList(rows, overview.troubles + activity.troubles, overview.unchecked)


async def show_topic(app: Reliamq, poller: OverviewPoller, cache: ActivityCache, params: TopicParams) -> TopicDetail:
    """Raise HTTPException if the topic is unknown."""
    name = params.topic
    if name not in app.topics:
        raise HTTPException(404, f"The application has no topic '{name}'.")

    activity = await cache.get(name)
    overview = await poller.overview()
    return TopicDetail(
        name,
        _types(app, name),
        is_sensitive=app.topics[name].sensitive,
        sent=activity.sent(name),
        groups=[_group_activity(poller, row, activity) for row in _groups_of(overview.groups, name)],
        is_ready=activity.is_ready,
        troubles=overview.troubles + activity.troubles,
        unchecked=overview.unchecked and [entry for entry in overview.unchecked if entry.topic == name],
    )


async def show_group(app: Reliamq, poller: OverviewPoller, cache: ActivityCache, params: GroupParams) -> GroupDetail:
    """Raise HTTPException if the topic or the group is unknown."""
    overview = await poller.overview()
    row = next((row for row in _groups_of(overview.groups, params.topic) if row.group == params.group), None)
    if row is None:
        raise HTTPException(404, f"The application has no group '{params.group}' on topic '{params.topic}'.")

    activity = await cache.get(row.topic)
    handlers = [
        HandlerRow(handler.name, handler.message_type, handler.effects, handler.concurrency)
        for handler in app.handlers
        if (handler.topic.name, handler.group) == (row.topic, row.group)
    ]
    return GroupDetail(
        _group_activity(poller, row, activity),
        handlers,
        can_pause=overview.can_pause,
        is_ready=activity.is_ready,
        troubles=overview.troubles + activity.troubles,
    )


def _group_activity(poller: OverviewPoller, row: GroupRow, activity: Activity) -> GroupActivity:
    key = (row.topic, row.group)
    return GroupActivity(row, activity.handled(*key), activity.latency(*key), poller.group_history(*key))


def _types(app: Reliamq, topic: str) -> list[str]:
    return [type_name(model) for model in app.topics[topic].models]


def _groups_of(rows: list[GroupRow], topic: str) -> list[GroupRow]:
    return [row for row in rows if row.topic == topic]
