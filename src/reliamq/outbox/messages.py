"""Creates the messages for the outbox, and rejects messages that their broker can never accept."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from reliamq.outbox.due import WAS_DUE_HEADER, Due
from reliamq.spi import KnowsLimits, Message, Rejection
from reliamq.spi.errors import publish_error
from reliamq.telemetry.otel import with_trace
from reliamq.topics import Topic
from reliamq.topics.binding import configured_limits
from reliamq.topics.correlation import with_correlation_id
from reliamq.topics.derived_ids import active_run, in_own_transaction, is_derived_id
from reliamq.topics.encoding import add_header_if_room

__all__ = ["create_message", "may_be_pending"]


def create_message[M](
    transaction: object,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,
    headers: Mapping[str, str],
    correlation_id: str | None,
    due: Due | None,
) -> Message:
    """Create a message with the current trace context. The context is left out if the message only fits without it.

    `transaction` is the session or the connection that will store it.

    Raises:
        TooLarge: The message exceeds a size limit of the topic or of its broker.
        InvalidMessage: The model cannot be serialized, or the broker cannot carry the key or a header.
    """
    if correlation_id is not None:  # not an argument of `message`, because a subclass may override that
        headers = with_correlation_id(topic.name, id, headers, correlation_id)

    if (run := active_run()) is None:
        message = topic.message(model, id=id, headers=headers)
    else:
        token = in_own_transaction.set(run.owns(transaction))
        try:
            message = topic.message(model, id=id, headers=headers)
        finally:
            in_own_transaction.reset(token)

    room = topic.room + topic.codec.exempt_bytes(message)
    if due is not None and topic.foreign is None:
        due_at = due.seconds + message.time.timestamp() if due.is_delay else due.seconds
        add_header_if_room(topic, message, WAS_DUE_HEADER, f"{due_at:.3f}", room)

    limits = configured_limits(topic.broker) if topic.home is None else topic.home.limits
    if limits is None:
        return with_trace(message, room)

    untraced_headers = message.headers
    message = with_trace(message, room)
    rejection = _check(limits, topic, message)

    if rejection is not None and message.headers is not untraced_headers:
        message = replace(message, headers=untraced_headers)
        rejection = _check(limits, topic, message)

    if rejection is not None:
        raise publish_error(topic.name, rejection)
    return message


def may_be_pending(transaction: object, message: Message) -> bool:
    """Return whether an earlier run of the current handler may have left this message in the outbox.

    In the handler's own transaction, that takes an outbox row that has outlived its inbox row. Skipping duplicates is
    slower, so a first attempt does not expect this, and fails.
    """
    run = active_run()
    return run is not None and (run.may_be_repeated or not run.owns(transaction)) and is_derived_id(message.id)


def _check(limits: KnowsLimits, topic: Topic[Any], message: Message) -> Rejection | None:
    """Check the message in the form in which a relay sends it."""
    relayed = topic.namespaces.preview(replace(topic.codec.preview(message), sequence=0))
    return limits.check_limits(relayed, max_message_bytes=topic.max_message_bytes, foreign=topic.reader.for_backend())
