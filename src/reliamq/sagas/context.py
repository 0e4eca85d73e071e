"""The object through which a saga's function sends messages, sets timeouts and completes its instance."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

from pydantic import BaseModel

from reliamq.sagas.definition import Definition
from reliamq.sagas.records import SagaId
from reliamq.sagas.state import serialize_checked
from reliamq.sagas.timeouts import timeout_key
from reliamq.spi import ConfigurationError, InvalidMessage
from reliamq.spi.arguments import check_time, need
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic, type_name

__all__ = ["Outgoing", "Requests", "SagaContext"]

MAX_TIMEOUT_BYTES = 65_536
MAX_DELAY = timedelta(days=36_500)
"""Keeps due times within the range of `datetime`."""


class Outgoing(NamedTuple):
    """A message to add to the outbox."""

    topic: Topic[Any]
    model: Any
    id: str | None = None
    headers: Mapping[str, str] = NO_HEADERS
    delay: timedelta | None = None


@dataclass(slots=True, repr=False)
class Requests:
    """What one call of a function has asked for.

    Attributes:
        is_completed: Whether the instance was completed, in this call or before it.
        messages: The messages to send, in order.
        timeouts: The JSON and the delay of each timeout to set, or None to cancel it, by `timeout_key`.
        overwritten: The key and the delay of each timeout that this call has set and then replaced.
        changed_fields: The fields of the state and the timeouts that read back differently, as `Model.field`.
        is_closed: Whether the function has returned.
    """

    is_completed: bool
    messages: list[Outgoing] = field(default_factory=list)
    timeouts: dict[str, tuple[str, timedelta] | None] = field(default_factory=dict)
    overwritten: list[tuple[str, timedelta]] = field(default_factory=list)
    changed_fields: list[str] = field(default_factory=list)
    is_closed: bool = False


class SagaContext:
    """The last parameter of each function of a saga. reliamq creates one for each call.

    The methods only record what to do. It commits together with the state after the function has returned, and is
    discarded if the function raises an exception.
    """

    def __init__(self, id: str, definition: Definition, requests: Requests) -> None:
        self._id = id
        self._definition = definition
        self._requests = requests
        self._label = f"saga '{definition.name}'"

    def __repr__(self) -> str:
        return f"<SagaContext of {self._label} with id {self._id!r}>"

    @property
    def id(self) -> str:
        """The id of the instance, as text."""
        return self._id

    def send[M](
        self,
        topic: Topic[M],
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        delay: timedelta | None = None,
    ) -> None:
        """Publish a message through the outbox.

        Args:
            topic: One of the application's topics.
            model: The message body. Later changes to it are not sent.
            id: The message id: 1 to 200 printable characters, unique within the topic. By default it is derived, so
                that consumers recognize a message that is sent again after a restore (I7).
            headers: Additional message headers.
            delay: Publish the message after this time, even if the instance has completed by then.

        Raises:
            ConfigurationError: The application does not have the topic, or `delay` is invalid.
        """
        self._require_running()
        need(isinstance(topic, Topic), f"{self._label}: send: topic", "a Topic", topic)
        if self._definition.app_topics.get(topic.name) is not topic:
            raise ConfigurationError(
                f"{self._label} sends to topic '{topic.name}', which its application does not have; pass the topic to "
                "app.include(…)"
            )
        if delay is not None:
            self._check_delay("send", delay)

        own_headers = dict(headers) if isinstance(headers, Mapping) else headers  # the outbox rejects anything else
        self._requests.messages.append(Outgoing(topic, deepcopy(model), id, own_headers, delay))

    def set_timeout(self, model: BaseModel, delay: timedelta, *, name: SagaId | None = None) -> None:
        """Call the saga's `timeout` function for this model after a delay.

        A pending timeout with the same type and name is replaced. If the same step has set it, a warning is logged.

        Args:
            model: What that function receives. Its JSON may have up to 64 KiB.
            delay: How long to wait, by the database's clock.
            name: Distinguishes several timeouts of one type: an integer, a UUID, or 1 to 200 printable characters.

        Raises:
            ConfigurationError: The saga has no function for this type, the instance is completed, or `delay` or
                `name` is invalid.
            InvalidMessage: The model is invalid or too large.
        """
        self._require_running()
        need(isinstance(model, BaseModel), f"{self._label}: set_timeout: model", "an instance of a model", model)
        key = self._timeout_key(type(model), name)
        self._check_delay("set_timeout", delay)
        if self._requests.is_completed:
            raise ConfigurationError(
                f"{self._label} cannot set timeout {key} on a completed instance, because it would never run; use "
                "saga.send(…, delay=…), or complete the instance later"
            )

        serializer = self._definition.timeouts[type_name(type(model))].serializer
        try:
            body, _, changed = serialize_checked(serializer, model, MAX_TIMEOUT_BYTES)
        except ValueError as error:
            raise InvalidMessage(self._definition.group, "(new)", f"timeout {key} is invalid: {error}") from error

        requests = self._requests
        if (previous := requests.timeouts.get(key)) is not None:
            requests.overwritten.append((key, previous[1]))
        requests.timeouts[key] = (body.decode(), delay)
        requests.changed_fields += [f"{type(model).__name__}.{path}" for path in changed]

    def cancel_timeout(self, model: type[BaseModel], *, name: SagaId | None = None) -> None:
        """Cancel a pending timeout, if there is one. It then never runs, even if it is already due.

        Args:
            model: The class of the timeout.
            name: The name that it was set with. Without it, only the timeout that has no name is cancelled.

        Raises:
            ConfigurationError: The saga has no function for this type, or `name` is invalid.
        """
        self._require_running()
        need(isinstance(model, type), f"{self._label}: cancel_timeout: model", "the class of a timeout", model)
        self._requests.timeouts[self._timeout_key(model, name)] = None

    def complete(self) -> None:
        """Complete the instance, and cancel its timeouts. Later messages go to `after_completion` functions."""
        self._require_running()
        self._requests.is_completed = True

    def _timeout_key(self, model: type, name: SagaId | None) -> str:
        message_type = type_name(model)
        declared = self._definition.timeouts.get(message_type)
        if declared is None or declared.serializer.model is not model:
            raise ConfigurationError(
                f"{self._label} has no function for timeout {model.__name__}; add one with the decorator @….timeout"
            )

        try:
            return timeout_key(message_type, name, self._definition.timeouts)
        except ValueError as error:
            raise ConfigurationError(f"{self._label}: timeout {message_type}: name {error}") from None

    def _check_delay(self, method: str, delay: timedelta) -> None:
        what = f"{self._label}: {method}: delay"
        check_time(what, delay, may_be_zero=True)
        need(delay <= MAX_DELAY, what, "100 years at most", delay)

    def _require_running(self) -> None:
        if self._requests.is_closed:
            raise ConfigurationError(
                f"{self._label}: this SagaContext belongs to a function that has returned, so nothing would be stored; "
                "use the context of the current call"
            )
