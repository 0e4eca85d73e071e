"""Checks the setting `brokers`, which gives the URLs of several brokers by name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated

from pydantic import AfterValidator

__all__ = ["DEFAULT_BROKER", "BrokerUrl", "check_broker_names"]

DEFAULT_BROKER = "default"
"""Among several brokers, the broker of the setting `broker` has this name."""
_NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")  # only such a name can be set by a variable of the environment


def _as_url(value: str) -> str:
    if "://" not in value:
        raise ValueError("is no URL; write something like embedded:///app.db or kafka://host:9092")
    return value.strip()  # a secret that is mounted as a file ends with a line break


BrokerUrl = Annotated[str, AfterValidator(_as_url)]


def check_broker_names(brokers: object) -> object:
    """Return the setting as it is.  Raises ValueError for a name that no broker may have."""
    # This comes before the check of the URLs, whose error would show a name that holds a password
    for name in map(str, brokers if isinstance(brokers, Mapping) else ()):
        if name == DEFAULT_BROKER:
            raise ValueError(f"has the name '{name}', which stands for the setting 'broker'; set that instead")
        if not _NAME.fullmatch(name):
            shown = "a URL" if ":" in name or "@" in name else repr(name)
            raise ValueError(f"has {shown} as a name; use small letters, digits and single underscores, as in eu_west")
    return brokers
