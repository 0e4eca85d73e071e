"""The outbox and the publisher as an endpoint gets them: bound to the session and the tenant of its request."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import outbox
from reliamq.outbox.awaiting import explain_if_awaited
from reliamq.spi import Confirmation
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import DEFAULT_DEADLINE, Topic

__all__ = ["Outbox", "Publisher", "SyncOutbox"]

M = TypeVar("M", bound=BaseModel)
P = ParamSpec("P")
R = TypeVar("R")


def _in_own_session(function: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[_Adding, P], R]:
    @wraps(function)
    def method(self: _Adding, /, *arguments: P.args, **options: P.kwargs) -> R:
        return explain_if_awaited(function(self.session, *arguments, **options))

    return method


class _Adding:  # these are no dataclasses, because Litestar would validate their fields
    session: Any

    add = _in_own_session(outbox.add)
    add_all = _in_own_session(outbox.add_all)


class Outbox(_Adding):
    """Has `add`, `add_all` and `cancel` of `reliamq.outbox` for the transaction of one session."""

    def __init__(self, session: AsyncSession) -> None:
        self.session: AsyncSession = session

    async def cancel(self, topic: Topic[Any], id: str) -> bool:
        """See `reliamq.outbox.cancel`."""
        return await outbox.cancel(self.session, topic, id)


class SyncOutbox(_Adding):
    """The same as `Outbox`, for a plain session."""

    def __init__(self, session: Session) -> None:
        self.session: Session = session

    def cancel(self, topic: Topic[Any], id: str) -> bool:
        """See `reliamq.outbox.cancel`."""
        return outbox.cancel(self.session, topic, id)


class Publisher:
    """Publishes at once, outside of any transaction.  tenant: to whom the messages belong, if there are tenants."""

    def __init__(self, tenant: str | None = None) -> None:
        self.tenant = tenant

    async def publish(
        self,
        topic: Topic[M],
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        deadline: timedelta = DEFAULT_DEADLINE,
        delay: timedelta | None = None,
    ) -> Confirmation:
        """Publish a message.  `reliamq.topics.Topic.publish` explains the parameters and the errors."""
        return await topic.publish(model, id=id, headers=headers, deadline=deadline, delay=delay, tenant=self.tenant)
