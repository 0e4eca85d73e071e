"""Authentication and authorization for the dashboard."""

from __future__ import annotations

import base64
import hmac
import logging
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from pydantic import SecretStr
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from reliamq.runtime.addresses import is_in_networks, is_loopback
from reliamq.settings import UiSettings
from reliamq.ui.sessions import SessionCookie
from reliamq.ui.text import as_json

__all__ = ["NO_LOGIN", "Access", "User", "refuse_cross_site"]

logger = logging.getLogger("reliamq.ui")

MAX_NAME_LENGTH = 60
FORWARDING_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip")
NO_LOGIN = "set ui.password, ui.token or ui.user_header"


@dataclass(frozen=True, slots=True)
class User:
    """A user with read access.

    Attributes:
        name: Empty for an anonymous user.
        may_change: Whether the user is an operator, who may also replay, drop and pause.
        has_session: Whether the user has logged in with the form, and so can log out.
        is_peer: Whether this is another service with the peer token, which may only use the routes for services.
    """

    name: str
    may_change: bool = False
    has_session: bool = False
    is_peer: bool = False


class Access:
    """Checks the credentials and permissions of requests.

    Attributes:
        open_on_loopback: Whether local users may read without logging in.
    """

    def __init__(self, settings: UiSettings, open_on_loopback: bool) -> None:
        self.settings = settings
        self.open_on_loopback = open_on_loopback
        self._operator_cookie = SessionCookie(settings.password)
        self._reader_cookie = SessionCookie(settings.reader_password)

    @property
    def has_password(self) -> bool:
        """Whether users can log in with a password."""
        return bool(self.settings.password or self.settings.reader_password)

    def authenticate(self, request: Request) -> User:
        """Return the user who sent a request. Raise HTTPException if that user has no read access."""
        if self._has_peer_token(request):
            raise HTTPException(403, "The peer token is valid only for POST evidence. Use a reader's login instead.")

        user = (
            self._user_from_proxy(request) or self._user_from_credentials(request) or self._user_from_session(request)
        )
        if user is None and self.open_on_loopback and _is_local(request):
            return User("")
        if user is None:
            raise self.login_required()
        return replace(
            user, name=user.name[:MAX_NAME_LENGTH], may_change=user.may_change and not self.settings.read_only
        )

    def authenticate_service(self, request: Request) -> User:
        """Like `authenticate`, but also accept the peer token, and no anonymous user."""
        user = User("peer", is_peer=True) if self._has_peer_token(request) else self.authenticate(request)
        if not user.name:
            raise self.login_required()
        return user

    def authorize_change(self, request: Request, user: User) -> None:
        """Raise HTTPException unless this request may make changes."""
        refuse_cross_site(request)
        if self.settings.read_only:
            raise HTTPException(403, "The dashboard is read-only, so nothing was done.")
        if not user.name:
            raise self.login_required()
        if not user.may_change:
            raise HTTPException(403, "You are logged in as a reader, so nothing was done.")

    def login_required(self) -> HTTPException:
        """Return the error for a request that lacks valid credentials."""
        if not self.settings.has_login:
            return HTTPException(403, f"This requires a login, but none is configured; {NO_LOGIN}.")

        if not self.has_password:
            has_users = self.settings.token or self.settings.reader_token or self.settings.user_header
            advice = "" if has_users else f" Only other services have one; {NO_LOGIN}."
            return HTTPException(401, f"This requires a login.{advice}", {"www-authenticate": "Bearer"})

        challenge = {"www-authenticate": 'Basic realm="reliamq", charset="UTF-8"'}
        return HTTPException(401, "Log in with your name and the dashboard's password.", challenge)

    def log_in(self, request: Request, response: Response, name: str, password: str) -> bool:
        """Add a session cookie to `response` and return True, or return False if the credentials are wrong."""
        is_operator = _matches(password, self.settings.password)
        if not name or not (is_operator or _matches(password, self.settings.reader_password)):
            _log_refusal(request)
            return False

        self.log_out(request, response)  # the browser may have a session with the other role
        cookie = self._operator_cookie if is_operator else self._reader_cookie
        cookie.set(request, response, name[:MAX_NAME_LENGTH])
        return True

    def log_out(self, request: Request, response: Response) -> None:
        """Make `response` remove the browser's session cookies."""
        self._operator_cookie.delete(request, response)
        self._reader_cookie.delete(request, response)

    def _has_peer_token(self, request: Request) -> bool:
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        return scheme.lower() == "bearer" and _matches(token, self.settings.peer_token)

    def _user_from_session(self, request: Request) -> User | None:
        if name := self._operator_cookie.read(request):
            return User(name, may_change=True, has_session=True)
        if name := self._reader_cookie.read(request):
            return User(name, has_session=True)
        return None

    def _user_from_proxy(self, request: Request) -> User | None:
        settings = self.settings
        names = request.headers.getlist(settings.user_header) if settings.user_header else []

        # Two values mean that the proxy appended its header to one that the client forged
        if len(names) != 1 or not names[0] or not is_in_networks(_client_address(request), settings.proxies):
            return None
        return User(names[0], names[0] in settings.operators or "*" in settings.operators)

    def _user_from_credentials(self, request: Request) -> User | None:
        """Return the user of a password or token, or None if there is neither. Raise HTTPException for a wrong one."""
        scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "basic":
            name, secret = _decode_basic_credentials(credentials)
            operator_secret = self.settings.password
            reader_secret = self.settings.reader_password
        elif scheme.lower() == "bearer":
            name = "token"
            secret = credentials
            operator_secret = self.settings.token
            reader_secret = self.settings.reader_token
        else:
            return None

        if name and (_matches(secret, operator_secret) or _matches(secret, reader_secret)):
            return User(name, _matches(secret, operator_secret))

        _log_refusal(request)
        raise self.login_required()


def refuse_cross_site(request: Request) -> None:
    """Raise HTTPException if another site has made the browser send this request."""
    if _is_cross_site(request):
        raise HTTPException(403, "The request came from another site, so nothing was done.")


def _log_refusal(request: Request) -> None:
    logger.warning("a login from %s was refused", as_json(_client_address(request)))


def _decode_basic_credentials(encoded: str) -> tuple[str, str]:
    try:
        name, _, password = base64.b64decode(encoded).decode().partition(":")
    except ValueError:
        return "", ""
    return name.strip(), password


def _matches(given: str, secret: SecretStr) -> bool:
    return bool(secret) and hmac.compare_digest(given.encode(), secret.get_secret_value().encode())


def _is_cross_site(request: Request) -> bool:
    """Detect CSRF. Only browsers attach credentials automatically, and they all send one of these two headers."""
    if (site := request.headers.get("sec-fetch-site")) is not None:
        return site not in ("same-origin", "none")

    origin = request.headers.get("origin")
    return origin is not None and origin.partition("://")[2] != request.headers.get("host")


def _is_local(request: Request) -> bool:
    """Return whether a request comes from this machine, and neither through a proxy nor by DNS rebinding."""
    try:
        host = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False

    is_forwarded = any(name in request.headers for name in FORWARDING_HEADERS)
    return is_loopback(_client_address(request)) and is_loopback(host) and not is_forwarded


def _client_address(request: Request) -> str:
    return "" if request.client is None else request.client.host
