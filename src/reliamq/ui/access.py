"""Decides who has sent a request, and whether that user may do what it asks."""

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

__all__ = ["Access", "User", "is_loopback"]

logger = logging.getLogger("reliamq.ui")
LONGEST_NAME = 60
FORWARDING = ("forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip")
NO_LOGIN = "set ui.password, ui.token or ui.user_header"


@dataclass(frozen=True, slots=True)
class User:
    """Somebody who may read.  name: empty without a login.  may_change: whether this user may also replay and so on."""

    name: str
    may_change: bool = False


@dataclass(frozen=True, slots=True)
class Access:
    """Checks requests.  open_on_loopback: whether people on this machine may read without a login."""

    settings: UiSettings
    open_on_loopback: bool

    def user_of(self, request: Request) -> User:
        """Return who has sent a request.  Raises HTTPException if that user may not even read."""
        user = self._named_by_the_proxy(request) or self._by_secret(request)
        if user is None and self.open_on_loopback and _is_local(request):
            return User("")
        if user is None:
            raise self.asking_for_a_login()
        return User(user.name[:LONGEST_NAME], user.may_change and not self.settings.read_only)

    def check_change(self, request: Request, user: User) -> None:
        """Raise HTTPException unless this request may change something."""
        if _is_from_another_site(request):
            raise HTTPException(403, "The request came from another site, so nothing was done.")
        if self.settings.read_only:
            raise HTTPException(403, "This page is read-only, so nothing was done.")
        if not user.name:
            raise self.asking_for_a_login()
        if not user.may_change:
            raise HTTPException(403, "You are signed in as a reader, so nothing was done.")

    def asking_for_a_login(self) -> HTTPException:
        """Return the error for a request that needs a login and has none."""
        if not self.settings.has_login:
            return HTTPException(403, f"This needs a login, and the page has none; {NO_LOGIN}.")
        has_password = bool(self.settings.password or self.settings.reader_password)
        challenge = 'Basic realm="reliamq", charset="UTF-8"' if has_password else "Bearer"
        how = "Sign in with your name and the page's password." if has_password else "This needs a login."
        return HTTPException(401, how, {"www-authenticate": challenge})

    def _named_by_the_proxy(self, request: Request) -> User | None:
        settings = self.settings
        names = request.headers.getlist(settings.user_header) if settings.user_header else []
        # With two such headers, the proxy has added its own to one that the client has made up
        if len(names) != 1 or not names[0] or not _is_among(_client_of(request), settings.proxies):
            return None
        return User(names[0], names[0] in settings.operators or "*" in settings.operators)

    def _by_secret(self, request: Request) -> User | None:
        """Return the user whose password or token a request has; None if it has none.  A wrong one is refused."""
        settings, (scheme, _, given) = self.settings, request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "basic":
            name, secret = _name_and_password(given)
            operators, readers = settings.password, settings.reader_password
        elif scheme.lower() == "bearer":
            name, secret, operators, readers = "token", given, settings.token, settings.reader_token
        else:
            return None
        if name and (_is(secret, operators) or _is(secret, readers)):
            return User(name, _is(secret, operators))
        logger.warning("a login from %s was refused", as_json(_client_of(request)))
        raise self.asking_for_a_login()


def _name_and_password(encoded: str) -> tuple[str, str]:
    try:
        name, _, password = base64.b64decode(encoded).decode().partition(":")
    except ValueError:
        return "", ""
    return name.strip(), password


def _is(given: str, secret: SecretStr) -> bool:
    return bool(secret) and hmac.compare_digest(given.encode(), secret.get_secret_value().encode())


def _is_from_another_site(request: Request) -> bool:
    """Return whether a browser says so.  Only browsers add a login by themselves, and they all send one of these."""
    if (site := request.headers.get("sec-fetch-site")) is not None:
        return site not in ("same-origin", "none")
    origin = request.headers.get("origin")
    return origin is not None and origin.partition("://")[2] != request.headers.get("host")


def _is_local(request: Request) -> bool:
    """Return whether a request comes from this machine, and neither through a proxy nor by a name of another site."""
    try:
        host = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
    except ValueError:
        return False
    is_forwarded = any(name in request.headers for name in FORWARDING)
    return is_loopback(_client_of(request)) and is_loopback(host) and not is_forwarded


def is_loopback(host: str) -> bool:
    """Return whether a name or an address can only mean this machine."""
    return host == "localhost" or _is_among(host, ("127.0.0.0/8", "::1"))


def _is_among(address: str, networks: tuple[str, ...]) -> bool:
    try:
        found = ip_address(address.removeprefix("::ffff:"))
    except ValueError:
        return False
    return any(found in ip_network(network, strict=False) for network in networks)


def _client_of(request: Request) -> str:
    return "" if request.client is None else request.client.host
