"""Tells a topic about the application to which it belongs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from reliamq.parts.limits import KnowsLimits, limits_of
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings

__all__ = ["TopicBinding"]


@dataclass(eq=False)
class TopicBinding:
    """Gives a topic the settings and the clock of its application.

    read_settings: is not called before the first message is made, because topics are declared during imports.
    has_tenants: whether the application has an outbox for each tenant.
    get_backend: returns the backend of the topic's broker, without connecting.
    """

    read_settings: Callable[[], Settings]
    clock: Clock
    has_tenants: bool = False
    get_backend: Callable[[], object] | None = None

    @cached_property
    def settings(self) -> Settings:
        return self.read_settings()

    @cached_property
    def limits(self) -> KnowsLimits | None:
        return None if self.get_backend is None else limits_of(self.get_backend)
