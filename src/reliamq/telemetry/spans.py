"""Makes the spans of OpenTelemetry's messaging conventions, and lets their context travel in a message's headers.

    create (added to the outbox) or send (published)      its context goes into the message
    send (by a relay), process (one for each attempt)     they link to that context, or continue its trace

Even an unsampled span costs the SDK half as much time as handling a message.  So if a trace is unsampled and the
sampler is known to follow that decision, this module does not call the SDK and only passes the context on.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import Token
from copy import copy
from importlib.metadata import version
from typing import Any

from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import (
    INVALID_SPAN,
    INVALID_SPAN_CONTEXT,
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    TraceFlags,
    TraceState,
    set_span_in_context,
)

from reliamq.spi import Confirmation, Delivery, Message, PublishError
from reliamq.telemetry import names
from reliamq.telemetry.traceparent import TRACEPARENT, TRACESTATE, is_unsampled, parts_of

__all__ = ["Spans", "Traced"]

Traced = tuple[Span | None, Token[Context]]
"""Holds the span of an attempt (None if known to be unsampled) and the token that restores the previous context."""
NOTHING, PRODUCER = Context(), SpanKind.PRODUCER
(SPAN,) = set_span_in_context(INVALID_SPAN, NOTHING)  # this is the key under which a context stores its span
TRACEPARENT_SIZE = len(TRACEPARENT) + 55
SUPPRESS = "suppress_instrumentation"
QUIET = Context(
    {
        SUPPRESS: True,
        getattr(context, "_SUPPRESS_INSTRUMENTATION_KEY", SUPPRESS): True,
        SPAN: NonRecordingSpan(SpanContext(1, 1, is_remote=False)),
    }
)
"""This context suppresses spans.  Most instrumentations obey one of its keys; the others see an unsampled parent."""
_DROPS_UNSAMPLED = re.compile(
    r"AlwaysOffSampler|ParentBased\{.*,remoteParentNotSampled:AlwaysOffSampler,"
    r"localParentSampled:[^,]*,localParentNotSampled:AlwaysOffSampler\}"
)


class Spans:
    """Makes spans.

    In the methods, `system` is the backend's name, and `continues` is True if the setting `traces` is "continue".
    """

    def __init__(self) -> None:
        self._tracer = trace.get_tracer("reliamq", version("reliamq"))
        self._sampler: Any = None
        self._ids: Any = None
        if hasattr(self._tracer, "sampler"):  # the tracer of OpenTelemetry's own SDK has these attributes
            self._sampler, self._ids = self._tracer.sampler, getattr(self._tracer, "id_generator", None)
            self._tracer.sampler = _SamplerOfLinks(self._sampler)
        self._drops_unsampled = _drops_unsampled(self._sampler)

    @contextmanager
    def quiet(self) -> Iterator[None]:
        """Keep instrumented clients from making spans in the `with` block and in the tasks that the block starts."""
        token = context.attach(QUIET)
        try:
            yield
        finally:
            context.detach(token)

    # --- where a message begins ------------------------------------------------------------------------------------

    def begin(self, operation: str, message: Message, system: str, most_bytes: int) -> Span | None:
        """Start a span in the current trace, and put its context into the message.  Return the span if it needs ending.

        The message is not changed if it already has a trace, as a replayed dead letter does, or if the headers would
        make it larger than `most_bytes`.
        """
        present: Any = context.get_current().get(SPAN, INVALID_SPAN)  # `get_current_span` takes three times as long
        trace_id, span_id, _, flags, state, in_trace = present.get_span_context()[:6]
        if in_trace and not flags & TraceFlags.SAMPLED and (self._drops_unsampled or present is QUIET[SPAN]):
            _put_into(message, trace_id, span_id, flags, state, most_bytes)
            return None
        name, tracer = f"{operation} {message.topic}", self._tracer
        attributes = _attributes(operation, message, system)
        if not in_trace and self._ids is not None and TRACEPARENT not in message.headers:
            trace_id = self._ids.generate_trace_id()
            verdict = self._sampler.should_sample(NOTHING, trace_id, name, PRODUCER, attributes)
            if verdict.decision._name_ == "DROP":  # the SDK would make a span only to drop it
                _put_into(message, trace_id, self._ids.generate_span_id(), 0, verdict.trace_state, most_bytes)
                return None
            tracer = _Decided(self._ids, trace_id, verdict).lent_to(tracer)
        own = _context_of(message)
        kind, links = (SpanKind.CLIENT, [Link(own)]) if own.is_valid else (PRODUCER, None)
        span = tracer.start_span(name, kind=kind, attributes=attributes, links=links)
        if (made := span.get_span_context()).is_valid:
            _put_into(message, made.trace_id, made.span_id, made.trace_flags, made.trace_state, most_bytes)
        return _described(span, attributes) if span.is_recording() else None

    async def end_after(self, span: Span, sending: Awaitable[Confirmation]) -> Confirmation:
        """Wait for the confirmation of a message, and end its span."""
        try:
            return await sending
        except PublishError as error:
            _fail(span, type(error).__name__)
            raise
        finally:
            span.end()

    # --- where a message continues ---------------------------------------------------------------------------------

    def relay(self, message: Message, system: str, *, continues: bool) -> Span | None:
        """Start the span in which a relay sends a message; None if the message is in no trace that may be sampled."""
        if (self._drops_unsampled and is_unsampled(message)) or parts_of(message) is None:
            return None
        return self._follow("send", SpanKind.CLIENT, message, _attributes("send", message, system), continues)

    def enter_attempt(self, delivery: Delivery, system: str, continues: bool) -> Traced:
        """Make an attempt's trace the current trace, until the caller passes the returned token to `leave`."""
        if self._drops_unsampled and is_unsampled(delivery.message):
            return None, context.attach(Context({SPAN: _Unsampled(delivery.message)}))

        attributes = _attributes("process", delivery.message, system)
        attributes[names.GROUP] = delivery.group
        attributes[names.ATTEMPT] = delivery.attempt
        span = self._follow("process", SpanKind.CONSUMER, delivery.message, attributes, continues)
        return span, context.attach(Context({SPAN: span}))

    leave = staticmethod(context.detach)

    def _follow(
        self, operation: str, kind: SpanKind, message: Message, attributes: Mapping[str, Any], continues: bool
    ) -> Span:
        """Start a span that links to the message's context.  With `continues`, the span is also its child."""
        own = _context_of(message)
        parent, links = _below(own) if continues else NOTHING, [Link(own)] if own.is_valid else None
        span = self._tracer.start_span(f"{operation} {message.topic}", parent, kind, attributes, links)
        return _described(span, attributes) if span.is_recording() else span

    def end(self, span: Span, outcome: str, error: str | None = None) -> None:
        """End a span.  outcome: what became of its message.  error: the class of its error, if any."""
        if error is not None:
            _fail(span, error)
        span.set_attribute(names.OUTCOME, outcome)
        span.end()

    def note_error(self, kind: str) -> None:
        """Mark the span of the running attempt as failed.  kind: the class of the error."""
        _fail(trace.get_current_span(), kind)

    def trace_id(self) -> str | None:
        """Return the id of the current trace, or None."""
        known = trace.get_current_span().get_span_context()
        return f"{known.trace_id:032x}" if known.trace_id > 1 else None  # 1 is the trace id of `QUIET`


class _Unsampled(NonRecordingSpan):
    """Stands in for the span of an unsampled message.  The headers are parsed only if somebody asks for the context."""

    def __init__(self, message: Message) -> None:
        self._message = message

    def get_span_context(self) -> SpanContext:
        return _context_of(self._message)

    def __repr__(self) -> str:
        return f"NonRecordingSpan({self.get_span_context()!r})"


class _SamplerOfLinks:
    """Makes the application's sampler treat the first span of a trace as a child of the span that it links to.

    Otherwise, at a sampling rate of 1 in 100, a request and its handler would both be sampled only 1 time in 10,000.
    """

    def __init__(self, sampler: Any) -> None:
        self._sampler, self.get_description = sampler, sampler.get_description

    def should_sample(
        self,
        parent_context: Context | None,
        trace_id: int,
        name: str,
        kind: SpanKind | None = None,
        attributes: Any = None,
        links: Sequence[Link] | None = None,
        *more: Any,
        **named: Any,
    ) -> Any:
        if links and parent_context is NOTHING:
            parent_context, trace_id = _below(links[0].context), links[0].context.trace_id
        return self._sampler.should_sample(parent_context, trace_id, name, kind, attributes, links, *more, **named)


class _Decided:
    """Acts as sampler and as source of ids for a trace whose id is drawn and whose sampler was asked already."""

    def __init__(self, ids: Any, trace_id: int, verdict: Any) -> None:
        self._ids, self.generate_trace_id, self.should_sample = ids, lambda: trace_id, lambda *_, **__: verdict

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ids, name)

    def lent_to(self, tracer: Any) -> Any:
        """Return a copy of the SDK's tracer that begins this trace."""
        tracer = copy(tracer)
        tracer.sampler = tracer.id_generator = self
        return tracer


def _below(parent: SpanContext) -> Context:
    return Context({SPAN: NonRecordingSpan(parent)})


def _fail(span: Span, kind: str) -> None:
    """Mark a span as failed with the error class `kind`.  The error's text is left out: it may quote a message."""
    span.set_attribute(names.ERROR, kind)
    span.set_status(StatusCode.ERROR)


def _drops_unsampled(sampler: Any) -> bool:
    """Return whether this is one of the SDK's own samplers, and certain to drop a span whose parent is unsampled."""
    if sampler is None or sampler.should_sample.__module__ != "opentelemetry.sdk.trace.sampling":
        return False
    return _DROPS_UNSAMPLED.fullmatch(sampler.get_description()) is not None


def _attributes(operation: str, message: Message, system: str) -> dict[str, Any]:
    return {
        names.SYSTEM: system,
        names.OPERATION: operation,
        names.OPERATION_TYPE: operation,
        names.TOPIC: message.topic,
        names.MESSAGE_ID: message.id,
        names.TYPE: message.type,
    }


def _described(span: Span, attributes: Mapping[str, Any]) -> Span:
    """Set the attributes again if the sampler has not passed them on to the span."""
    if names.MESSAGE_ID not in (getattr(span, "attributes", None) or ()):
        span.set_attributes(attributes)
    return span


def _put_into(message: Message, trace_id: int, span_id: int, flags: int, state: Any, most_bytes: int) -> None:
    """Add a context to a new message's headers.  This is done in place, because a copy takes three times as long."""
    headers = {TRACEPARENT: f"00-{trace_id.to_bytes(16).hex()}-{span_id.to_bytes(8).hex()}-{flags.to_bytes().hex()}"}
    size = message.size + TRACEPARENT_SIZE
    if state:
        headers[TRACESTATE] = state.to_header()
        size += len(TRACESTATE) + len(headers[TRACESTATE])
    if message.headers:
        if TRACEPARENT in message.headers or TRACESTATE in message.headers:
            return
        headers.update(message.headers)
    if size <= most_bytes:
        message.headers, message.size = headers, size  # type: ignore[misc]  # no other code has the message yet


def _context_of(message: Message) -> SpanContext:
    """Return the context in a message's headers, or the invalid context if there is none."""
    parts = parts_of(message)
    if parts is None:
        return INVALID_SPAN_CONTEXT
    state = TraceState.from_header([message.headers[TRACESTATE]]) if TRACESTATE in message.headers else None
    return SpanContext(int(parts[0], 16), int(parts[1], 16), True, TraceFlags(int(parts[2], 16)), state)
