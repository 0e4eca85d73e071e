"""What the decorators of a saga have declared."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from reliamq.sagas.records import SagaTimeout
from reliamq.sagas.state import StateCodec
from reliamq.topics import Topic
from reliamq.topics.json.model_serializer import JsonSerializer

__all__ = ["Definition", "MessageFunction", "Phase", "Route", "TimeoutFunction"]

Phase = Literal["start", "on", "after_completion"]
"""The name of a decorator, which says whether its function is for a new, an open or a completed instance."""


class MessageFunction(NamedTuple):
    """A function of a saga, and the function that finds the instance of its messages."""

    function: Callable[..., Any]
    get_id: Callable[[Any], object]


class TimeoutFunction(NamedTuple):
    """The function for one type of timeout, and the serializer of that type."""

    function: Callable[..., Any]
    serializer: JsonSerializer


@dataclass(frozen=True, slots=True)
class Route:
    """The functions for one model of one topic. Each route becomes one handler."""

    topic: Topic[Any]
    model: type[Any]
    functions: dict[Phase, MessageFunction] = field(default_factory=dict)


@dataclass(slots=True)
class Definition:
    """The declarations of one saga.

    Attributes:
        name: The saga's name.
        codec: Reads and writes its state.
        timeout_topic: The internal topic of its timeouts. Its name is also that of the saga's consumer group.
        routes: Its routes by topic name and model.
        timeouts: Its timeout functions by message type.
        app_topics: The topics of its application, to which it may send. Empty until an application includes it.
    """

    name: str
    codec: StateCodec
    timeout_topic: Topic[SagaTimeout]
    routes: dict[tuple[str, type], Route] = field(default_factory=dict)
    timeouts: dict[str, TimeoutFunction] = field(default_factory=dict)
    app_topics: Mapping[str, Topic[Any]] = field(default_factory=dict)

    @property
    def group(self) -> str:
        """The consumer group of the saga's handlers."""
        return self.timeout_topic.name
