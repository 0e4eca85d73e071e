"""Validates the address and the token of another service's dashboard. The errors show neither."""

from __future__ import annotations

from urllib.parse import urlsplit

from pydantic import SecretStr

from reliamq.settings.registry import is_token

__all__ = ["check_dashboard_token", "check_dashboard_url"]


def check_dashboard_url(value: str) -> str:
    """Return the value of `services.NAME.url`, or raise ValueError."""
    url = value.strip()
    if url and not _is_http_url(url):
        raise ValueError("is not the URL of a dashboard; write something like https://billing.internal/operations")
    if any(character in url for character in "@?#"):
        raise ValueError("must not have credentials, a query or a fragment; put the token in the setting 'token'")
    if "{" in url:
        raise ValueError("must not have a placeholder, because one dashboard answers for all tenants of its service")
    return url


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return url.startswith(("http://", "https://")) and is_token(url) and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def check_dashboard_token(value: SecretStr) -> SecretStr:
    """Return the value of `services.NAME.token`, or raise ValueError."""
    token = value.get_secret_value().strip()  # a secret that is mounted as a file ends with a line break
    if token.startswith("Bearer ") or not (token.isascii() and token.isprintable()):
        raise ValueError("must be printable ASCII, without the word 'Bearer'")
    return SecretStr(token)
