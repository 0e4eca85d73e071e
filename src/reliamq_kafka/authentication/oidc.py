"""Gets access tokens from an OpenID Connect issuer, with the client credentials grant (RFC 6749, section 4.4)."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from urllib.parse import quote, urlsplit

import httpx

from reliamq.parts.credentials import Credentials, CredentialSource
from reliamq.spi import ConfigurationError
from reliamq_kafka.authentication.login import Secret, quoted
from reliamq_kafka.authentication.tokens import expiry_of

__all__ = ["issuer_source"]

TIMEOUT_SECONDS = 5.0
MAX_RESPONSE_BYTES = 256 * 1024
DEFAULT_LIFETIME_SECONDS = 300.0
"""Assumed if neither the response nor the token gives an expiry. A token that a broker rejects is replaced earlier."""
MAX_LIFETIME_SECONDS = 86_400.0
DENIALS = ("access_denied", "unauthorized_client", "invalid_client", "invalid_grant", "invalid_scope")


class IssuerUnavailable(Exception):
    """The issuer did not supply a token, but a later request may succeed."""


def issuer_source(
    url: str, *, client: Callable[[], Secret], scope: str | None, audience: str | None, ssl_context: ssl.SSLContext
) -> CredentialSource:
    """Return a source that requests tokens in a thread, and caches them.

    Args:
        url: The issuer's token endpoint.
        client: Returns the current client ID and secret. It may block.
        scope: The scopes to request, separated by spaces.
        audience: The API for which to request tokens.
        ssl_context: Verifies the issuer's certificate.
    """
    form = {"grant_type": "client_credentials"}
    if scope is not None:
        form["scope"] = scope
    if audience is not None:
        form["audience"] = audience

    def request_token() -> Credentials:
        secret = client()
        requested_at = time.time()
        status, body = _post(url, form, secret, ssl_context)
        if status != HTTPStatus.OK:
            raise _error_of(status, body, secret)
        return _token_of(body, requested_at)

    source = CredentialSource(credentials=request_token)
    source.name = f"the token issuer {url.partition('?')[0]}"
    return source


def _post(
    url: str, form: Mapping[str, str], secret: Secret, ssl_context: ssl.SSLContext
) -> tuple[int, Mapping[str, object]]:
    """Return the status and the JSON object of the response. Redirects are not followed."""
    basic = quote(secret.user, safe=""), quote(secret.password, safe="")  # RFC 6749, section 2.3.1
    headers = {"Accept": "application/json", "Accept-Encoding": "identity"}
    use_proxy = urlsplit(url).scheme == "https"  # a proxy could read an unencrypted secret
    deadline = time.monotonic() + TIMEOUT_SECONDS

    content = bytearray()
    try:
        with (
            httpx.Client(verify=ssl_context, timeout=TIMEOUT_SECONDS, trust_env=use_proxy) as client,
            client.stream("POST", url, data=form, auth=basic, headers=headers) as response,
        ):
            for chunk in response.iter_raw():
                content += chunk
                if len(content) > MAX_RESPONSE_BYTES:
                    raise IssuerUnavailable(f"the response exceeds {MAX_RESPONSE_BYTES // 1024} KiB")
                if time.monotonic() > deadline:
                    raise httpx.ReadTimeout("the response is incomplete")
    except httpx.TimeoutException as error:
        raise IssuerUnavailable(f"no response within {TIMEOUT_SECONDS:g} s") from error
    except httpx.HTTPError as error:
        is_untrusted = "CERTIFICATE_VERIFY_FAILED" in str(error)
        advice = "; set 'oauth_ca_file' to the PEM file of the issuing CA" if is_untrusted else ""
        raise IssuerUnavailable(f"{str(error) or type(error).__name__}{advice}") from error

    return response.status_code, _parse_object(content)


def _parse_object(content: bytearray) -> Mapping[str, object]:
    try:
        parsed = json.loads(content)
    except ValueError, RecursionError:  # such as the error page of a gateway
        return {}
    return parsed if isinstance(parsed, dict) else {}


def _error_of(status: int, body: Mapping[str, object], secret: Secret) -> Exception:
    details = [str(body[name]) for name in ("error", "error_description") if body.get(name)]
    reply = f"HTTP {status} {quoted(': '.join(details), secret)}" if details else f"HTTP {status}"

    is_refusal = status in (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED) and "error" in body
    is_denial = status == HTTPStatus.FORBIDDEN and body.get("error") in DENIALS  # a gateway may send 403 too
    if is_denial or (is_refusal and body["error"] not in ("temporarily_unavailable", "server_error")):
        return ConfigurationError(
            f"authentication failed for client '{secret.user}': {reply}; check the client ID, its secret, "
            "'oauth_scope' and 'oauth_audience'"
        )
    if status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.TOO_MANY_REQUESTS:
        return IssuerUnavailable(f"{reply}; check that 'oauth_token_url' is the token endpoint")
    return IssuerUnavailable(reply)


def _token_of(body: Mapping[str, object], requested_at: float) -> Credentials:
    token = body.get("access_token")
    if not isinstance(token, str) or not token:
        raise IssuerUnavailable("the response has no access_token; check that 'oauth_token_url' is the token endpoint")

    lifetime = _lifetime_of(body, token, requested_at)
    return Credentials(token, expires_at=requested_at + min(lifetime, MAX_LIFETIME_SECONDS))


def _lifetime_of(body: Mapping[str, object], token: str, requested_at: float) -> float:
    # `expires_in` comes first, because it does not depend on the issuer's clock. Some issuers send it as a string.
    with suppress(ValueError):
        if (seconds := float(str(body.get("expires_in")))) > 0:
            return seconds

    expiry = expiry_of(token)
    return expiry - requested_at if expiry is not None and expiry > requested_at else DEFAULT_LIFETIME_SECONDS
