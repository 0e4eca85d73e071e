"""Collects handlers and schedules in modules that do not import the application."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Protocol
from zoneinfo import ZoneInfo

from reliamq.app.options import explaining_missing_effects
from reliamq.handlers import Backoff, Batch, CircuitBreaker, Effects, RateLimit
from reliamq.handlers.options import DEFAULT_CONCURRENCY, DEFAULT_TIMEOUT
from reliamq.schedules import Missed
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need
from reliamq.topics import Topic

__all__ = ["Router"]

Decorator = Callable[[Callable[..., Any]], object]


class Application(Protocol):
    """The decorators of an application, to which a router passes its functions."""

    @property
    def handler(self) -> Callable[..., Decorator]: ...

    @property
    def every(self) -> Callable[..., Decorator]: ...


class Router:
    """A set of handlers and schedules, which `app.include_router` adds to an application.

    Signatures and options are checked when an application includes the router, because only the application knows
    which parameters it provides.

    Args:
        group: The consumer group of this router's handlers, unless a handler names its own.
    """

    def __init__(self, *, group: str | None = None) -> None:
        need(isinstance(group, str | None), "Router: group", "the name of a consumer group", group)
        self._group = group
        self._registrations: list[Callable[[Application], object]] = []
        self._is_included = False

    @explaining_missing_effects
    def handler[**P, R](
        self,
        topic: Topic[Any],
        *,
        effects: Effects,
        group: str | None = None,
        concurrency: int = DEFAULT_CONCURRENCY,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        batch: Batch | None = None,
        outage: CircuitBreaker | None = None,
        rate: RateLimit | None = None,
        call: Callable[..., object] | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Add the decorated function as a handler. The options are those of `reliamq.Reliamq.handler`.

        Raises:
            ConfigurationError: Neither the handler nor the router names a group, or the router is already included.
        """
        need(isinstance(topic, Topic), "topic", "a Topic, created with Topic(…)", topic)
        chosen_group = self._group if group is None else group
        if chosen_group is None:
            raise ConfigurationError(
                f"the handler for topic '{topic.name}' has no consumer group; pass group=… to it or to its Router"
            )

        return self._defer(
            lambda app: app.handler(
                topic,
                group=chosen_group,
                effects=effects,
                concurrency=concurrency,
                timeout=timeout,
                retry=retry,
                batch=batch,
                outage=outage,
                rate=rate,
                call=call,
            )
        )

    def every[**P, R](
        self,
        expression: str,
        *,
        zone: str | ZoneInfo = "UTC",
        missed: Missed = "latest",
        name: str | None = None,
        effects: Effects | None = None,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        broker: str | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Add the decorated function as a cron schedule. The options are those of `reliamq.Reliamq.every`.

        A schedule always has its own consumer group, `schedule.NAME`.

        Raises:
            ConfigurationError: The router is already included.
        """
        return self._defer(
            lambda app: app.every(
                expression,
                zone=zone,
                missed=missed,
                name=name,
                effects=effects,
                timeout=timeout,
                retry=retry,
                broker=broker,
            )
        )

    def include_router(self, router: Router) -> None:
        """Add the handlers and schedules of another router, which keep their groups.

        Raises:
            ConfigurationError: This router is already included.
        """
        is_valid = isinstance(router, Router) and router is not self
        need(is_valid, "include_router: router", "another Router", router)
        self._require_not_included("another router")

        router._is_included = True
        self._registrations += router._registrations

    def _register_with(self, app: Application) -> None:
        self._is_included = True
        for register in self._registrations:
            register(app)

    def _defer[**P, R](
        self, decorator_of: Callable[[Application], Decorator]
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Return a decorator that records its function, for the decorator of an application."""

        def record(function: Callable[P, R]) -> Callable[P, R]:
            self._require_not_included(getattr(function, "__qualname__", repr(function)))
            self._registrations.append(lambda app: decorator_of(app)(function))
            return function

        return record

    def _require_not_included(self, addition: str) -> None:
        if self._is_included:
            raise ConfigurationError(
                f"cannot add {addition} to a router that is already included, because it would never run; "
                "call include_router after all handlers of the router are defined"
            )
