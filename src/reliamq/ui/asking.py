"""Reads the parameters of a request from its query, and from its form or its JSON."""

from __future__ import annotations

import json
from typing import Any, TypeVar
from urllib.parse import parse_qsl

from pydantic import ValidationError
from starlette.exceptions import HTTPException
from starlette.requests import Request

from reliamq.ui.filters import Question

__all__ = ["question_of", "wants_json"]

Q = TypeVar("Q", bound=Question)
LARGEST_BODY = 100_000
LISTS = ("only",)


def wants_json(request: Request) -> bool:
    accepted = request.headers.get("accept", "")
    return request.query_params.get("format") == "json" or ("json" in accepted and "text/html" not in accepted)


async def question_of(request: Request, kind: type[Q]) -> Q:
    """Return the parameters of a request.  Raises HTTPException that names each wrong one."""
    values = _gathered(request.query_params.multi_items()) | await _sent(request)
    values.pop("format", None)
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        faults = [(*map(str, one["loc"]), one["msg"].removeprefix("Value error, ")) for one in error.errors()[:5]]
        raise HTTPException(400, f"Nothing was done: {'; '.join(': '.join(one) for one in faults)}.") from None


async def _sent(request: Request) -> dict[str, Any]:
    body = b""
    async for part in request.stream():
        if len(body := body + part) > LARGEST_BODY:
            raise HTTPException(413, f"Nothing was done: the request has over {LARGEST_BODY} bytes.")
    try:
        # By its first byte, because curl calls JSON a form unless it is told otherwise
        is_json = body.lstrip().startswith(b"{")
        return dict(json.loads(body)) if is_json else _gathered(parse_qsl(body.decode(), keep_blank_values=True))
    except (ValueError, RecursionError):
        raise HTTPException(400, "Nothing was done: the request is neither a form nor a JSON object.") from None


def _gathered(pairs: list[tuple[str, str]]) -> dict[str, Any]:
    lists = {name: [value for its_name, value in pairs if its_name == name] for name in LISTS}
    return {name: lists.get(name, value) for name, value in pairs}
