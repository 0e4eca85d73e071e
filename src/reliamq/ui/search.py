"""Searches the history of messages by id, key or correlation id."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from pydantic import Field
from starlette.exceptions import HTTPException

from reliamq.app import Reliamq
from reliamq.history.results import History, MessageHistory
from reliamq.spi import ConfigurationError
from reliamq.ui.background import with_timeout
from reliamq.ui.params import Params
from reliamq.ui.tenants import select_tenants

__all__ = ["SearchParams", "all_messages", "search_history"]


class SearchParams(Params):
    q: str = Field(min_length=1, max_length=1000, description="A message id, a key or a correlation id.")
    tenant: str = Field(default="", max_length=100, description="Search only the messages of this tenant.")


async def search_history(app: Reliamq, params: SearchParams) -> History:
    """Return the chains of the matching messages. Raise HTTPException for an invalid query or an unknown tenant."""
    tenant = params.tenant or None
    if tenant is not None:
        await select_tenants(app, tenant)

    try:
        history = await with_timeout(app.history(params.q, tenant=tenant))

        trimmed = params.q.strip()  # pasted text often has a space at its end, but so may a key
        if not history.messages and trimmed not in ("", params.q):
            return await with_timeout(app.history(trimmed, tenant=tenant))
    except ConfigurationError as error:
        raise HTTPException(400, f"The search was refused: {error}") from error
    return history


def all_messages(chains: Sequence[MessageHistory]) -> Iterator[MessageHistory]:
    """Yield each message, followed by those that it has caused."""
    for message in chains:
        yield message
        yield from all_messages(message.caused)
