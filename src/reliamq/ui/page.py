"""The dashboard's ASGI application: authenticates each request, calls its endpoint, and responds with HTML or JSON."""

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
from reliamq.deployment.registry.service import service_name
from reliamq.settings import UiSettings
from reliamq.spi import ReliamqError
from reliamq.spi.arguments import need
from reliamq.ui.access import Access, User, refuse_cross_site
from reliamq.ui.background import BackgroundTasks, describe_cause
from reliamq.ui.jobs import Job
from reliamq.ui.login import LoginForm, LoginParams, login_url, referring_page, return_url
from reliamq.ui.openapi import openapi_document
from reliamq.ui.params import Params, is_from_browser, parse_params, wants_json
from reliamq.ui.rendering import Problem, render_html
from reliamq.ui.routes import ROUTES, Endpoints, HttpRoute, Switched
from reliamq.ui.text import as_json

__all__ = ["Page"]

CONTENT_SECURITY_POLICY = (
    "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; "
    "style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; form-action 'self'"
)
HEADERS = {
    "content-security-policy": CONTENT_SECURITY_POLICY,
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "cache-control": "no-store",
}
STATIC_FILES = {"page.css": "text/css", "page.js": "text/javascript", "icon.svg": "image/svg+xml"}
ANONYMOUS = User("")
RequestHandler = Callable[[Request, User], Awaitable[Response]]


class Page:
    """The dashboard of an application, as an ASGI application that can be mounted under any path.

    It starts polling the broker and the database when the server starts, or at the first request if it is mounted.
    Jobs and chart samples are kept in the memory of this process.

    Args:
        app: The application to show.
        settings: Replaces `app.settings.ui`.
        open_on_loopback: Whether local users may read without logging in. By default, they may only if no login is
            configured.
    """

    def __init__(
        self, app: Reliamq, settings: UiSettings | None = None, *, open_on_loopback: bool | None = None
    ) -> None:
        need(isinstance(app, Reliamq), "Page: app", "a Reliamq", app)
        self._app = app
        self._settings = settings
        self._open_on_loopback = open_on_loopback
        self._background = BackgroundTasks()
        self._endpoints: Endpoints | None = None

        routes = [self._route_for(route) for route in ROUTES]
        routes += [
            self._protect("/openapi.json", _serve_openapi),
            self._open("/login", self._show_login, "GET"),
            self._open("/login", self._log_in, "POST"),
            self._open("/logout", self._log_out, "POST"),
        ]
        routes += [routing.Route(f"/{name}", partial(_serve_static, name)) for name in STATIC_FILES]
        self._starlette = Starlette(routes=routes, lifespan=self._lifespan)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._starlette(scope, receive, send)

    async def aclose(self) -> None:
        """Stop polling and cancel all jobs. If the dashboard is mounted, call this at the end of your own lifespan."""
        await self._background.aclose()
        self._endpoints = None

    @asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncIterator[None]:
        self._ensure_started()
        try:
            yield
        finally:
            await self.aclose()

    @cached_property
    def _access(self) -> Access:
        settings = self._settings or self._app.settings.ui
        return Access(settings, not settings.has_login if self._open_on_loopback is None else self._open_on_loopback)

    @cached_property
    def _service(self) -> str:
        return service_name(self._app.settings)

    def _ensure_started(self) -> Endpoints:
        if self._endpoints is None:
            self._endpoints = Endpoints(self._app, self._background)
        return self._endpoints

    def _route_for(self, route: HttpRoute) -> routing.Route:
        if route.is_for_services:
            return routing.Route(route.path, partial(self._answer_service, route), methods=[route.method])
        return self._protect(route.path, partial(self._dispatch, route), route.method)

    async def _answer_service(self, route: HttpRoute, request: Request) -> Response:
        """Respond with JSON to a peer, a reader or an operator. The body of any other request is not read."""
        try:
            user = self._access.authenticate_service(request)
            refuse_cross_site(request)

            params = await parse_params(request, route.params)
            return _json_response(await route.endpoint(self._ensure_started(), params, user))
        except HTTPException as error:
            return _json_response(Problem(error.status_code, error.detail), error.headers)
        except (ReliamqError, SQLAlchemyError, OSError) as error:
            return _json_response(Problem(503, f"{describe_cause(error)}."))

    def _protect(self, path: str, handler: RequestHandler, method: str = "GET") -> routing.Route:
        """Return a route that checks access before it calls `handler`, and renders errors as HTML or JSON."""

        async def protected(request: Request) -> Response:
            user = ANONYMOUS
            try:
                user = self._access.authenticate(request)
                if method == "POST":
                    self._access.authorize_change(request, user)
                return await handler(request, user)
            except HTTPException as error:
                if error.status_code == 401 and self._can_use_form(request):
                    return self._ask_for_login(path, request)
                return self._refuse(request, user, error)
            except (ReliamqError, SQLAlchemyError, OSError) as error:
                caveat = " The change may have been applied; check before you retry." if method == "POST" else ""
                return self._respond(request, user, Problem(503, f"{describe_cause(error)}.{caveat}"))

        return routing.Route(path, protected, methods=[method])

    def _open(self, path: str, handler: Callable[[Request], Awaitable[Response]], method: str) -> routing.Route:
        """Return a route that needs no login."""

        async def handle(request: Request) -> Response:
            try:
                if method == "POST":
                    refuse_cross_site(request)
                return await handler(request)
            except HTTPException as error:
                return self._refuse(request, ANONYMOUS, error)

        return routing.Route(path, handle, methods=[method])

    async def _dispatch(self, route: HttpRoute, request: Request, user: User) -> Response:
        params = await parse_params(request, route.params)
        result = await route.endpoint(self._ensure_started(), params, user)

        if route.method == "POST" and not wants_json(request) and isinstance(result, Job | Switched):
            target = f"job?id={result.id}" if isinstance(result, Job) else return_url(referring_page(request))
            return RedirectResponse(target, 303, HEADERS)
        return self._respond(request, user, result, params)

    def _can_use_form(self, request: Request) -> bool:
        """Return whether to offer the login form. All other clients get a challenge for HTTP authentication."""
        return self._access.has_password and is_from_browser(request) and "authorization" not in request.headers

    def _ask_for_login(self, path: str, request: Request) -> Response:
        if request.method == "POST":
            form = LoginForm(referring_page(request), error="You are not logged in, so nothing was done.")
            return self._render_login(form)
        return RedirectResponse(login_url(path, request), 303, HEADERS)

    async def _show_login(self, request: Request) -> Response:
        target = request.query_params.get("next") or referring_page(request)
        try:
            if not self._access.authenticate(request).name:
                raise self._access.login_required()
        except HTTPException:
            if self._can_use_form(request):
                return self._render_login(LoginForm(target))
            raise
        return RedirectResponse(return_url(target), 303, HEADERS)

    async def _log_in(self, request: Request) -> Response:
        if not self._access.has_password:
            raise self._access.login_required()

        credentials = await parse_params(request, LoginParams)
        name = credentials.name.strip()
        response = RedirectResponse(return_url(credentials.next), 303, HEADERS)
        if self._access.log_in(request, response, name, credentials.password):
            return response
        return self._render_login(LoginForm(credentials.next, name, "Wrong password." if name else "Enter your name."))

    async def _log_out(self, request: Request) -> Response:
        response = RedirectResponse("./", 303, HEADERS)
        self._access.log_out(request, response)
        return response

    def _render_login(self, form: LoginForm) -> Response:
        # Not 401, which needs a challenge, for which the browser would open its own dialog
        html = render_html(form, user=ANONYMOUS, settings=self._access.settings, service=self._service)
        return HTMLResponse(html, 403 if form.error else 200, HEADERS)

    def _refuse(self, request: Request, user: User, error: HTTPException) -> Response:
        return self._respond(request, user, Problem(error.status_code, error.detail), headers=error.headers)

    def _respond(
        self,
        request: Request,
        user: User,
        result: object,
        params: Params | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        if wants_json(request):
            return _json_response(result, headers)

        html = render_html(result, params=params, user=user, settings=self._access.settings, service=self._service)
        return HTMLResponse(html, _status_of(result), {**HEADERS, **(headers or {})})


def _json_response(result: object, headers: Mapping[str, str] | None = None) -> Response:
    return Response(as_json(result), _status_of(result), {**HEADERS, **(headers or {})}, "application/json")


def _status_of(result: object) -> int:
    return result.status if isinstance(result, Problem) else 200


async def _serve_openapi(request: Request, user: User) -> Response:
    return _json_response(openapi_document())


async def _serve_static(name: str, request: Request) -> Response:
    content = (files("reliamq.ui") / "static" / name).read_bytes()
    return Response(content, 200, {**HEADERS, "cache-control": "max-age=300"}, STATIC_FILES[name])
