"""Session cookies for users who have logged in with a password.

A cookie is signed with a key that is derived from the password. So every process with the same settings accepts it,
nothing is stored, and changing a password ends its sessions.
"""

from __future__ import annotations

import hashlib
import hmac
import time
from functools import cached_property

from pydantic import SecretStr
from starlette.requests import Request
from starlette.responses import Response

__all__ = ["SessionCookie"]

SESSION_SECONDS = 12 * 3600
COOKIE_PREFIX = "reliamq_session_"
KEY_ITERATIONS = 200_000
"""Slows down guessing the password from a stolen cookie."""


class SessionCookie:
    """The cookie of the users who share one password. Its value is `EXPIRY.NAME_IN_HEX.SIGNATURE`."""

    def __init__(self, password: SecretStr) -> None:
        self._password = password

    def read(self, request: Request) -> str | None:
        """Return the name of the user, or None if the request has no valid and unexpired cookie."""
        payload, _, signature = (self._value_in(request) or "").rpartition(".")
        if not payload or not hmac.compare_digest(signature.encode(), self._sign(payload).encode()):
            return None

        expires_at, _, name = payload.partition(".")
        return bytes.fromhex(name).decode() if time.time() < int(expires_at) else None

    def set(self, request: Request, response: Response, name: str) -> None:
        """Start a session for a user."""
        payload = f"{int(time.time()) + SESSION_SECONDS}.{name.encode().hex()}"
        self._write(request, response, f"{payload}.{self._sign(payload)}", SESSION_SECONDS)

    def delete(self, request: Request, response: Response) -> None:
        """Remove the cookie from the browser, if the request has it."""
        if self._value_in(request) is not None:  # the name derives from the password, so strangers must not see it
            self._write(request, response, "", 0)

    def _value_in(self, request: Request) -> str | None:
        has_any_session = any(name.startswith(COOKIE_PREFIX) for name in request.cookies)
        return request.cookies.get(self._name) if self._password and has_any_session else None

    def _write(self, request: Request, response: Response, value: str, max_age: int) -> None:
        # Behind a proxy that terminates TLS, only the browser's Origin header has the real scheme
        is_https = request.scope["scheme"] == "https" or request.headers.get("origin", "").startswith("https://")

        # Without a path, the browser uses the directory of the URL, which is right under any mount path and proxy
        response.set_cookie(self._name, value, max_age, path=None, secure=is_https, httponly=True, samesite="lax")

    @cached_property
    def _name(self) -> str:
        """Differs between dashboards, because browsers share cookies between the ports of a host."""
        return COOKIE_PREFIX + self._sign("name")[:8]

    @cached_property
    def _key(self) -> bytes:
        password = self._password.get_secret_value().encode()
        return hashlib.pbkdf2_hmac("sha256", password, b"reliamq dashboard session", KEY_ITERATIONS)

    def _sign(self, text: str) -> str:
        return hmac.new(self._key, text.encode(), hashlib.sha256).hexdigest()
