"""Searches the history of messages by id, key or correlation id, and the instances of sagas by id."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from pydantic import Field
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.history import results
from reliamq.history.results import MessageHistory
from reliamq.sagas.queries import SagaInstanceSummary
from reliamq.spi import ConfigurationError
from reliamq.ui.background import with_timeout
from reliamq.ui.params import Params
from reliamq.ui.sagas import find_instances
from reliamq.ui.tenants import select_tenants

__all__ = ["History", "SearchParams", "all_messages", "search_history"]


class SearchParams(Params):
    q: str = Field(min_length=1, max_length=1000, description="A message id, a key, a correlation id or a saga id.")
    tenant: str = Field(default="", max_length=100, description="Search only the messages of this tenant.")


@dataclass(frozen=True, slots=True)
class History(results.History):  # the class name is a schema name in the OpenAPI document
    """The result of a search.

    Attributes:
        messages: The first message of each chain, oldest first. The others are in `MessageHistory.caused`.
        is_truncated: Whether more messages matched than the limit allows.
        notes: What could not be searched, and how to fix that.
        sagas: The saga instances with this id.
    """

    sagas: Sequence[SagaInstanceSummary] = ()


async def search_history(app: Reliamq, params: SearchParams) -> History:
    """Return the chains of the matching messages. Raise HTTPException for an invalid query or an unknown tenant."""
    tenant = params.tenant or None
    if tenant is not None:
        await select_tenants(app, tenant)

    try:
        history = await _search(app, params.q, tenant)

        trimmed = params.q.strip()  # pasted text often has a space at its end, but so may a key
        if not (history.messages or history.sagas) and trimmed not in ("", params.q):
            return await _search(app, trimmed, tenant)
    except ConfigurationError as error:
        raise HTTPException(400, f"The search was refused: {error}") from error
    return history


async def _search(app: Reliamq, query: str, tenant: str | None) -> History:
    history = await with_timeout(app.history(query, tenant=tenant))
    sagas, troubles = await find_instances(app, query.rstrip(), tenant or "")  # no saga id ends with a space
    return History(history.messages, history.is_truncated, [*history.notes, *troubles], sagas)


def all_messages(chains: Sequence[MessageHistory]) -> Iterator[MessageHistory]:
    """Yield each message, followed by those that it has caused."""
    for message in chains:
        yield message
        yield from all_messages(message.caused)
