"""Hides the secrets in URLs, for logs and errors."""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import unquote_plus

__all__ = ["Masked", "masked"]

Span = tuple[int, int]

# Everything up to the last at sign may be part of a password that is not percent-encoded
_PASSWORD = re.compile(r"://(?!/)[^:]*:(?P<secret>.*)@", re.DOTALL)
_PASSWORD_WITHOUT_SCHEME = re.compile(r"\A[^:\s]*:(?P<secret>.*)@", re.DOTALL)
# A URL without a host has the password where a port would stand
_NO_HOST = re.compile(r"://[^:/?#\[]*:(?!\d*(?:[/?#,;]|$))(?P<secret>[^/?#]*)")
# A user without a password is a token for NATS, and a password for some Redis clients
_TOKEN = re.compile(r"://(?!/)(?P<secret>[^:]*):?@")
_SQL_SCHEME = re.compile(r"(postgres|mysql|mariadb|sqlite)[\w+]*://", re.IGNORECASE)
_PARAMETER = re.compile(r"(?=[?&;](?P<name>[^=&?;]*)=(?P<secret>[^&]*))")
_SECRET_NAME = re.compile(r"pass|pwd|secret|token|key|credential|jaas|jwt|seed|signature|auth(?:orization)?$", re.I)
_NESTED_SECRET = re.compile(r"://.*@|(?:pass|pwd|secret|token)\w*\s*=", re.IGNORECASE | re.DOTALL)
# libpq's other form of connection string: host=db password=secret
_KEYWORD = re.compile(r"(?:^|[\s;])\w*(?:password|pwd)\s*=\s*(?P<secret>'(?:\\.|[^'\\])*'|\S+)", re.IGNORECASE)


class Masked(str):
    """A text with several masked URLs. Masking it again would take what is between two of them for a password."""

    __slots__ = ()


def masked(url: str) -> str:
    """Return the URL with `***` for its password or token, and for the values of parameters that look secret."""
    if isinstance(url, Masked):
        return url

    # The patterns overlap in a URL that is not percent-encoded, so all of them are applied to the original text
    parts: list[str] = []
    position = 0
    for start, end in sorted(_secret_spans(url)):
        if not parts or start > position:
            parts += [url[position:start], "***"]
        position = max(position, end)

    return "".join(parts) + url[position:]


def _secret_spans(url: str) -> Iterator[Span]:
    if "://" not in url:
        patterns = [_PASSWORD_WITHOUT_SCHEME, _KEYWORD]
    elif "@" not in url:
        patterns = [_NO_HOST]
    elif _SQL_SCHEME.match(url):
        patterns = [_PASSWORD]
    else:
        patterns = [_PASSWORD, _TOKEN]

    for pattern in patterns:
        for match in pattern.finditer(url):
            yield match.span("secret")

    for match in _PARAMETER.finditer(url):
        if _SECRET_NAME.search(unquote_plus(match["name"])) or _NESTED_SECRET.search(unquote_plus(match["secret"])):
            yield match.span("secret")
