"""The ASGI application: it checks each request, has it answered, and sends the answer as HTML or JSON."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import cached_property, partial
from importlib.resources import files

from sqlalchemy.exc import SQLAlchemyError
from starlette import routing
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.types import Receive, Scope, Send

from reliamq.app import Reliamq
from reliamq.settings import UiSettings
from reliamq.spi import ReliamqError
from reliamq.spi.arguments import need
from reliamq.ui.access import Access, User
from reliamq.ui.asking import question_of, wants_json
from reliamq.ui.background import Background, in_words
from reliamq.ui.filters import Question
from reliamq.ui.jobs import Job
from reliamq.ui.openapi import description
from reliamq.ui.routes import ROUTES, Answers, Route, Switched
from reliamq.ui.showing import Problem, html_of
from reliamq.ui.text import as_json

__all__ = ["Page"]

OWN = "; ".join(f"{kind}-src 'self'" for kind in ("style", "script", "connect", "img"))
NOTHING = "default-src 'none'; frame-ancestors 'none'; base-uri 'none'"
HEADERS = {
    "content-security-policy": f"{NOTHING}; {OWN}; form-action 'self'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "cache-control": "no-store",
}
FILES = {"page.css": "text/css", "page.js": "text/javascript", "icon.svg": "image/svg+xml"}
Endpoint = Callable[[Request, User], Awaitable[Response]]


class Page:
    """Serves the operators' page of an application, as an ASGI application that can be mounted below any path.

    It begins to watch at the server's start, or at the first request if it is mounted.  Jobs and history are in the
    memory of this process.
    settings: used instead of `app.settings.ui`.
    open_on_loopback: whether people on this machine may read without a login; None: only if no login is set.
    """

    def __init__(
        self, app: Reliamq, settings: UiSettings | None = None, *, open_on_loopback: bool | None = None
    ) -> None:
        need(isinstance(app, Reliamq), "Page: app", "a Reliamq", app)
        self._app, self._settings, self._open_on_loopback = app, settings, open_on_loopback
        self._background = Background()
        self._watching: Answers | None = None
        routes = [self._guarded(one.path, partial(self._answer, one), one.method) for one in ROUTES]
        routes += [self._guarded("/login", self._login), self._guarded("/openapi.json", _openapi)]
        routes += [routing.Route(f"/{name}", partial(_file, name)) for name in FILES]
        self._starlette = Starlette(routes=routes, lifespan=self._lifespan)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._starlette(scope, receive, send)

    async def aclose(self) -> None:
        """Stop watching, and cancel the jobs.  Call this at the end of your own lifespan if the page is mounted."""
        await self._background.aclose()
        self._watching = None

    @asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncIterator[None]:
        self._answers()
        try:
            yield
        finally:
            await self.aclose()

    @cached_property
    def _access(self) -> Access:
        settings = self._settings or self._app.settings.ui
        return Access(settings, not settings.has_login if self._open_on_loopback is None else self._open_on_loopback)

    def _answers(self) -> Answers:
        self._watching = self._watching or Answers(self._app, self._background)
        return self._watching

    def _guarded(self, path: str, endpoint: Endpoint, method: str = "GET") -> routing.Route:
        """Return a route that lets only those through who may use it, and tells errors as the request wants them."""

        async def guarded(request: Request) -> Response:
            user = User("")
            try:
                user = self._access.user_of(request)
                if method == "POST":
                    self._access.check_change(request, user)
                return await endpoint(request, user)
            except HTTPException as error:
                return self._shown(request, user, Problem(error.status_code, error.detail), headers=error.headers)
            except (ReliamqError, SQLAlchemyError, OSError) as error:
                unknown = "  The change may have been made; look before you repeat it." if method == "POST" else ""
                return self._shown(request, user, Problem(503, f"{in_words(error)}.{unknown}"))

        return routing.Route(path, guarded, methods=[method])

    async def _answer(self, route: Route, request: Request, user: User) -> Response:
        question = await question_of(request, route.question)
        answer = await route.answer(self._answers(), question, user)
        if route.method == "POST" and not wants_json(request) and isinstance(answer, Job | Switched):
            return RedirectResponse(f"job?id={answer.id}" if isinstance(answer, Job) else "./", 303, HEADERS)
        return self._shown(request, user, answer, question)

    async def _login(self, request: Request, user: User) -> Response:
        if not user.name:
            raise self._access.asking_for_a_login()
        return RedirectResponse("./", 303, HEADERS)

    def _shown(
        self,
        request: Request,
        user: User,
        answer: object,
        question: Question | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        status, headers = answer.status if isinstance(answer, Problem) else 200, {**HEADERS, **(headers or {})}
        if wants_json(request):
            return Response(as_json(answer), status, headers, "application/json")
        return HTMLResponse(html_of(answer, asked=question, user=user, settings=self._access.settings), status, headers)


async def _openapi(request: Request, user: User) -> Response:
    return Response(as_json(description()), 200, HEADERS, "application/json")


async def _file(name: str, request: Request) -> Response:
    content = (files("reliamq.ui") / "static" / name).read_bytes()
    return Response(content, 200, {**HEADERS, "cache-control": "max-age=300"}, FILES[name])
