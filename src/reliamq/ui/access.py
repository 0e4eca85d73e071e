"""Authentication and authorization for the dashboard."""

from __future__ import annotations

import base64
import hmac
import logging
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from pydantic import SecretStr
from starlette.exceptions import HTTPException
from starlette.requests import Request

from reliamq.settings import UiSettings
from reliamq.ui.text import as_json

__all__ = ["NO_LOGIN", "Access", "User", "is_loopback"]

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
    """

    name: str
    may_change: bool = False


@dataclass(frozen=True, slots=True)
class Access:
    """Checks the credentials and permissions of requests.

    Attributes:
        open_on_loopback: Whether local users may read without logging in.
    """

    settings: UiSettings
    open_on_loopback: bool

    def authenticate(self, request: Request) -> User:
        """Return the user who sent a request. Raise HTTPException if that user has no read access."""
        user = self._user_from_proxy(request) or self._user_from_credentials(request)
        if user is None and self.open_on_loopback and _is_local(request):
            return User("")
        if user is None:
            raise self.login_required()
        return User(user.name[:MAX_NAME_LENGTH], user.may_change and not self.settings.read_only)

    def authorize_change(self, request: Request, user: User) -> None:
        """Raise HTTPException unless this request may make changes."""
        if _is_cross_site(request):
            raise HTTPException(403, "The request came from another site, so nothing was done.")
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

        has_password = bool(self.settings.password or self.settings.reader_password)
        challenge = 'Basic realm="reliamq", charset="UTF-8"' if has_password else "Bearer"
        detail = "Log in with your name and the dashboard's password." if has_password else "This requires a login."
        return HTTPException(401, detail, {"www-authenticate": challenge})

    def _user_from_proxy(self, request: Request) -> User | None:
        settings = self.settings
        names = request.headers.getlist(settings.user_header) if settings.user_header else []

        # Two values mean that the proxy appended its header to one that the client forged
        if len(names) != 1 or not names[0] or not _is_in_networks(_client_address(request), settings.proxies):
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

        logger.warning("a login from %s was refused", as_json(_client_address(request)))
        raise self.login_required()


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


def is_loopback(host: str) -> bool:
    """Return whether a host name or address can only refer to this machine."""
    return host == "localhost" or _is_in_networks(host, ("127.0.0.0/8", "::1"))


def _is_in_networks(address: str, networks: tuple[str, ...]) -> bool:
    try:
        parsed = ip_address(address.removeprefix("::ffff:"))
    except ValueError:
        return False
    return any(parsed in ip_network(network, strict=False) for network in networks)


def _client_address(request: Request) -> str:
    return "" if request.client is None else request.client.host
