"""Parses the parameters of a request from its query string, and from its form or JSON body."""

from __future__ import annotations

import json
import math
from typing import Any, ClassVar
from urllib.parse import parse_qsl

from pydantic import BaseModel, ConfigDict, ValidationError
from starlette.exceptions import HTTPException
from starlette.requests import Request

__all__ = ["MAX_BODY_BYTES", "Params", "is_from_browser", "paginate", "parse_params", "wants_json"]

MAX_BODY_BYTES = 100_000
MAX_ERRORS_SHOWN = 5
LIST_PARAMS = ("only",)


class Params(BaseModel):
    """The parameters of a request. Unknown ones are rejected, because a misspelled filter would match everything."""

    model_config = ConfigDict(extra="forbid", frozen=True)
    max_body_bytes: ClassVar[int] = MAX_BODY_BYTES


def wants_json(request: Request) -> bool:
    accepted = request.headers.get("accept", "")
    return request.query_params.get("format") == "json" or ("json" in accepted and "text/html" not in accepted)


def is_from_browser(request: Request) -> bool:
    """Return whether a request explicitly asks for HTML, which API clients and curl do not."""
    return "text/html" in request.headers.get("accept", "") and not wants_json(request)


async def parse_params[P: Params](request: Request, model: type[P]) -> P:
    """Validate the parameters of a request. Raise an HTTPException that names the invalid ones."""
    values = _pairs_to_dict(request.query_params.multi_items()) | await _parse_body(request, model.max_body_bytes)
    values.pop("format", None)

    try:
        return model.model_validate(values)
    except ValidationError as error:
        problems = [
            ": ".join([*map(str, detail["loc"]), detail["msg"].removeprefix("Value error, ")])
            for detail in error.errors()[:MAX_ERRORS_SHOWN]
        ]
        raise HTTPException(400, f"Nothing was done: {'; '.join(problems)}.") from None


async def _parse_body(request: Request, max_bytes: int) -> dict[str, Any]:
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > max_bytes:
            raise HTTPException(413, f"Nothing was done: the request has over {max_bytes} bytes.")

    try:
        # Detect JSON by its first byte, because curl sends the content type of a form by default
        if body.lstrip().startswith(b"{"):
            return dict(json.loads(body))
        return _pairs_to_dict(parse_qsl(body.decode(), keep_blank_values=True))
    except ValueError, RecursionError:
        raise HTTPException(400, "Nothing was done: the request is neither a form nor a JSON object.") from None


def _pairs_to_dict(pairs: list[tuple[str, str]]) -> dict[str, Any]:
    """Collect all values of a list parameter, and the last value of any other."""
    values: dict[str, Any] = {}
    for name, value in pairs:
        if name in LIST_PARAMS:
            values.setdefault(name, []).append(value)
        else:
            values[name] = value
    return values


def paginate[T](items: list[T], page: int, size: int) -> tuple[list[T], int, int]:
    """Return the items of a page, its number and the number of pages. A page after the last one selects the last."""
    pages = max(1, math.ceil(len(items) / size))
    page = min(page, pages)
    return items[(page - 1) * size : page * size], page, pages
