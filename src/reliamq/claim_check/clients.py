"""Creates obstore clients from the settings, and describes their errors without secrets."""

from __future__ import annotations

import os
import re
from datetime import timedelta
from typing import Any

from reliamq.settings import ObjectStoreSettings
from reliamq.spi import ConfigurationError, MissingExtra

try:
    from obstore.exceptions import BaseError
    from obstore.store import LocalStore, ObjectStore as Client, from_url
except ModuleNotFoundError as missing:
    raise MissingExtra("claim_check", "obstore", "pip install 'reliamq[claim-check]'") from missing

__all__ = ["Client", "LocalStore", "bucket_client", "describe_failure", "endpoint_of", "http_status"]

HTTP_OPTIONS = {
    "allow_http",
    "allow_invalid_certificates",
    "connect_timeout",
    "default_content_type",
    "http1_only",
    "http2_keep_alive_interval",
    "http2_keep_alive_timeout",
    "http2_keep_alive_while_idle",
    "http2_only",
    "pool_idle_timeout",
    "pool_max_idle_per_host",
    "proxy_ca_certificate",
    "proxy_excludes",
    "proxy_url",
    "randomize_addresses",
    "read_timeout",
    "root_certificate",
    "user_agent",
}
"""The options that obstore takes as `client_options`. It panics if it finds one among those of the provider."""
PROVIDER_PREFIXES = ("aws_", "azure_", "google_")

RETRIES: Any = {"max_retries": 1, "retry_timeout": timedelta(seconds=1)}
"""Only enough for a stale connection. Relays, publishers and workers retry without holding up other messages."""

ENDPOINT_VARIABLES = {
    "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
    "gs": ("GOOGLE_BASE_URL",),
}
MAX_DESCRIPTION_CHARACTERS = 400

_STATUS = re.compile(r"non-2xx status code: (\d{3})[A-Za-z ]*")
_ERROR_CODE = re.compile(r"<Code>(\w{1,80})</Code>")
_CAUSE = re.compile(r'message: "([^"\n]+)"|\b(InvalidCertificate|TimedOut)\b')
_QUERY = re.compile(r"\?\S*")
_USER_INFO = re.compile(r"(?<=://)\S*@")


def bucket_client(url: str, settings: ObjectStoreSettings) -> Client:
    """Return a client for a bucket, without connecting. Raises ConfigurationError if an option is invalid."""
    options = {name: value if isinstance(value, bool) else str(value) for name, value in settings.options.items()}
    invalid = f"the setting object_store.options is invalid for {url}"
    for name in options:
        if (unprefixed := name.partition("_")[2]) in HTTP_OPTIONS and name.startswith(PROVIDER_PREFIXES):
            raise ConfigurationError(f"{invalid}: write {unprefixed} instead of {name}")

    config: Any = {name: value for name, value in options.items() if name not in HTTP_OPTIONS}
    http: Any = {name: value for name, value in options.items() if name in HTTP_OPTIONS}

    http["timeout"] = settings.timeout
    if (endpoint_of(settings) or "").startswith("http://"):
        http.setdefault("allow_http", True)

    try:
        return from_url(url, config=config, client_options=http, retry_config=RETRIES)
    except (BaseError, ValueError, TypeError) as error:
        description = describe_failure(error, settings)
    # Not chained, because the original may quote a secret
    raise ConfigurationError(f"{invalid}: {description}")


def endpoint_of(settings: ObjectStoreSettings) -> str | None:
    """Return the URL of the server that the options or the environment name, or None for the provider's own."""
    scheme = (settings.url or "").partition("://")[0]
    names = ("endpoint", "endpoint_url", "aws_endpoint", "aws_endpoint_url", "azure_storage_endpoint", "base_url")

    candidates = [settings.options.get(name) for name in names]
    candidates += [os.environ.get(name) for name in ENDPOINT_VARIABLES.get(scheme, ())]
    return next((str(candidate) for candidate in candidates if candidate), None)


def http_status(error: BaseException) -> int | None:
    """Return the status of the response that caused an error. obstore has it only in the text."""
    match = _STATUS.search(str(error))
    return None if match is None else int(match[1])


def describe_failure(error: BaseException, settings: ObjectStoreSettings) -> str:
    """Return one line about an error of obstore.

    The response's body and the request's query are left out, because they may contain a token or a signature.
    """
    text = str(error)
    description = text.partition("\n")[0] or type(error).__name__

    if status := _STATUS.search(description):
        code = _ERROR_CODE.search(text)
        description = description[: status.end()] + (f" ({code[1]})" if code else "")
    elif cause := _CAUSE.search(text):
        description += f" ({cause[1] or cause[2]})"

    for name, value in settings.options.items():
        if re.search("secret|token|key|password|sas", name) and isinstance(value, str) and value:
            description = description.replace(value, "***")
    return _USER_INFO.sub("***@", _QUERY.sub("", description))[:MAX_DESCRIPTION_CHARACTERS]
