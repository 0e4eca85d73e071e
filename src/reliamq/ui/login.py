"""The login form, and the page to which a browser returns after it."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import parse_qsl, urlencode

from pydantic import Field
from starlette.requests import Request

from reliamq.ui.params import MAX_BODY_BYTES, Params
from reliamq.ui.routes import ROUTES

__all__ = ["LoginForm", "LoginParams", "login_url", "referring_page", "return_url"]

PAGES = {route.path.removeprefix("/") for route in ROUTES if route.method == "GET"}


class LoginParams(Params):
    name: str = Field(max_length=1000)
    password: str = Field(max_length=MAX_BODY_BYTES, repr=False)
    next: str = Field(default="", max_length=MAX_BODY_BYTES)


@dataclass(frozen=True, slots=True)
class LoginForm:
    """The login form.

    Attributes:
        next: The page to open after the login.
        name: The name that the user has entered.
        error: Why the last request was refused.
    """

    next: str = ""
    name: str = ""
    error: str = ""


def login_url(path: str, request: Request) -> str:
    """Return the relative URL of the login form, for a request to the route with this path."""
    query = urlencode(request.query_params.multi_items())
    target = path.removeprefix("/") + (f"?{query}" if query else "")
    return f"login?{urlencode({'next': target})}" if target else "login"


def referring_page(request: Request) -> str:
    """Return the page whose link or form has caused a request, as a target for `return_url`."""
    path, separator, query = request.headers.get("referer", "").partition("?")
    return path.rpartition("/")[2] + separator + query


def return_url(target: str) -> str:
    """Return the relative URL of a page of the dashboard. Any other target leads to the overview."""
    page, _, query = target.partition("?")
    if page not in PAGES:
        return "./"
    return f"./{page}?{urlencode(parse_qsl(query))}" if query else f"./{page}"
