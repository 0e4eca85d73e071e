"""Keeps polling out of the traces of Datadog and Sentry, and puts the SQL of handlers into them.

A tracer is used only if the application has imported it. `reliamq.telemetry.otel` adds OpenTelemetry to this.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any

__all__ = ["is_loaded", "is_unsampled_sentry_listener", "query_span", "quiet", "traced_copies"]

_is_quiet = ContextVar("reliamq_is_quiet", default=False)


class _TrueUnlessQuiet:
    """The value for ddtrace's `tracer.enabled`, which otherwise applies to the whole process.

    A span with a rejected parent would still count in Datadog's metrics, and `configure(trace_processors=…)` would
    replace the application's filters.
    """

    def __bool__(self) -> bool:
        return not _is_quiet.get()


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress spans in the block and in the tasks that it starts. Sentry still receives errors."""
    if (tracer := _datadog()) is not None and tracer.enabled is True:  # each time, because `configure()` resets it
        tracer.enabled = _TrueUnlessQuiet()

    with ExitStack() as stack:
        stack.callback(_is_quiet.set, _is_quiet.get())
        _is_quiet.set(True)
        if (sentry := _sentry()) is not None:
            stack.enter_context(sentry.new_scope()).span = sentry.traces.NoOpSpan()
        yield


def traced_copies(context: Context) -> Callable[[], Context]:
    """End `quiet` in a context, and return a function that copies that context for one attempt."""
    context.run(_is_quiet.set, False)
    if (sentry := _sentry()) is None:
        return context.copy

    def copy_with_own_scopes() -> Context:
        with sentry.isolation_scope():  # scopes are mutable, so concurrent attempts would adopt each other's spans
            sentry.get_current_scope().span = None
            sentry.new_trace()
            return copy_context()

    return lambda: context.run(copy_with_own_scopes)


def is_loaded() -> bool:
    """Return whether `query_span` may have an effect. This is cheap enough for each statement."""
    return "ddtrace" in sys.modules or "sentry_sdk" in sys.modules


def is_unsampled_sentry_listener(listener: object) -> bool:
    """Return whether a SQLAlchemy listener is Sentry's, and the caller is outside of any sampled span."""
    if getattr(listener, "__module__", None) != "sentry_sdk.integrations.sqlalchemy":
        return False

    get_current_span = getattr(sys.modules["sentry_sdk"], "get_current_span", None)  # old versions lack it
    return get_current_span is not None and not getattr(get_current_span(), "sampled", False)


@contextmanager
def query_span(query: str, connection: Any) -> Iterator[None]:
    """Trace a statement on a lent psycopg connection, which lacks ddtrace's proxy. Sentry does not trace psycopg."""
    with ExitStack() as stack:
        is_patched = hasattr(sys.modules["psycopg"].Cursor, "__wrapped__")  # the integration can be turned off
        if is_patched and (tracer := _datadog()) is not None:
            stack.enter_context(_datadog_span(tracer, query, connection))

        if (sentry := _sentry()) is not None:
            attributes = {"sentry.op": "db", "db.system.name": "postgresql", "db.query.text": query}
            stack.enter_context(sentry.start_span(name=query, attributes=attributes))
        yield


@contextmanager
def _datadog_span(tracer: Any, query: str, connection: Any) -> Iterator[None]:
    service = sys.modules["ddtrace"].config.psycopg.service or "postgres"
    span = tracer.trace("postgres.query", service=service, resource=query, span_type="sql")
    try:
        span.set_tags({"component": "psycopg", "span.kind": "client", "db.system": "postgresql"})
        if not connection.closed:
            span.set_tags({"db.name": connection.info.dbname, "out.host": connection.info.host})
        yield
    except Exception as error:  # its text is omitted, as it may quote a message
        span.error = 1
        span.set_tag("error.type", type(error).__qualname__)
        raise
    finally:
        span.finish()


def _datadog() -> Any:
    """Return ddtrace's tracer, or None."""
    return getattr(sys.modules.get("ddtrace.trace"), "tracer", None)


def _sentry() -> Any:
    """Return Sentry's SDK if it traces, or None. Before version 3, it sends only the spans inside a transaction."""
    sdk = sys.modules.get("sentry_sdk")
    if sdk is None or not hasattr(sdk, "new_trace") or not hasattr(getattr(sdk, "traces", None), "NoOpSpan"):
        return None

    options = sdk.get_client().options
    return sdk if options.get("traces_sample_rate") or options.get("traces_sampler") else None
