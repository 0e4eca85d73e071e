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

__all__ = ["GroupDetail", "GroupParams", "TopicDetail", "TopicList", "TopicParams", "TopicViews"]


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


class TopicViews:
    """Combines the polled status of the groups with the activity in the databases."""

    def __init__(self, app: Reliamq, poller: OverviewPoller, activity: ActivityCache) -> None:
        self._app = app
        self._poller = poller
        self._activity = activity

    async def topics(self) -> TopicList:
        activity = await self._activity.get(None)
        overview = await self._poller.overview()

        rows = [
            TopicRow(name, self._types(name), activity.sent(name).per_second, _groups_of(overview.groups, name))
            for name in Internals(self._app).user_topics
        ]
        return TopicList(rows, overview.troubles + activity.troubles, overview.unchecked)

    async def topic(self, params: TopicParams) -> TopicDetail:
        """Raise HTTPException if the topic is unknown."""
        name = params.topic
        if name not in self._app.topics:
            raise HTTPException(404, f"The application has no topic '{name}'.")

        activity = await self._activity.get(name)
        overview = await self._poller.overview()
        return TopicDetail(
            name,
            self._types(name),
            is_sensitive=self._app.topics[name].sensitive,
            sent=activity.sent(name),
            groups=[self._group_activity(row, activity) for row in _groups_of(overview.groups, name)],
            is_ready=activity.is_ready,
            troubles=overview.troubles + activity.troubles,
            unchecked=overview.unchecked and [entry for entry in overview.unchecked if entry.topic == name],
        )

    async def group(self, params: GroupParams) -> GroupDetail:
        """Raise HTTPException if the topic or the group is unknown."""
        overview = await self._poller.overview()
        row = next((row for row in _groups_of(overview.groups, params.topic) if row.group == params.group), None)
        if row is None:
            raise HTTPException(404, f"The application has no group '{params.group}' on topic '{params.topic}'.")

        activity = await self._activity.get(row.topic)
        handlers = [
            HandlerRow(handler.name, handler.message_type, handler.effects, handler.concurrency)
            for handler in self._app.handlers
            if (handler.topic.name, handler.group) == (row.topic, row.group)
        ]
        return GroupDetail(
            self._group_activity(row, activity),
            handlers,
            can_pause=overview.can_pause,
            is_ready=activity.is_ready,
            troubles=overview.troubles + activity.troubles,
        )

    def _group_activity(self, row: GroupRow, activity: Activity) -> GroupActivity:
        key = (row.topic, row.group)
        return GroupActivity(row, activity.handled(*key), activity.latency(*key), self._poller.group_history(*key))

    def _types(self, topic: str) -> list[str]:
        return [type_name(model) for model in self._app.topics[topic].models]


def _groups_of(rows: list[GroupRow], topic: str) -> list[GroupRow]:
    return [row for row in rows if row.topic == topic]
