"""Validates the URLs of brokers and of the lease server, and the names in the setting `brokers`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial
from typing import Annotated

from pydantic import AfterValidator

__all__ = ["DEFAULT_BROKER", "BrokerUrl", "LeasesUrl", "check_broker_names"]

DEFAULT_BROKER = "default"
"""The name of the broker that the setting `broker` configures."""
_NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")  # other names cannot be set through an environment variable


def _check_url(example: str, value: str) -> str:
    if "://" not in value:
        raise ValueError(f"is not a URL; write something like {example}")
    return value.strip()  # a secret that is mounted as a file ends with a line break


BrokerUrl = Annotated[str, AfterValidator(partial(_check_url, "embedded:///app.db or kafka://host:9092"))]
LeasesUrl = Annotated[str, AfterValidator(partial(_check_url, "redis://host"))]


def check_broker_names(brokers: object) -> object:
    """Return the setting unchanged, or raise `ValueError` if it has an invalid broker name."""
    # This runs before the URLs are validated, because their errors would quote a name that contains a password
    for name in map(str, brokers if isinstance(brokers, Mapping) else ()):
        if name == DEFAULT_BROKER:
            raise ValueError(f"has the name '{name}', which is reserved for the setting 'broker'; set that instead")
        if not _NAME.fullmatch(name):
            shown = "a URL" if ":" in name or "@" in name else repr(name)
            raise ValueError(
                f"has {shown} as a name; use lower-case letters, digits and single underscores, as in eu_west"
            )
    return brokers
