"""Lists the settings, with their defaults as they are written in `reliamq.toml`."""

from __future__ import annotations

import json
from datetime import timedelta

from docs.tools.markup import as_duration_setting, descriptions, table
from pydantic import BaseModel, SecretStr

from reliamq.settings import Settings

DERIVED = {
    "worker": ["processed_window"],
    "outbox": ["keep"],
    "relay": ["listen"],
    "history": ["keep"],
    "reconcile": ["every"],
}
"""The settings for which no written value means the same as leaving them out. Their descriptions explain that."""


def render(section: str) -> str:
    """Return the table of a section, or of the top-level settings if `section` is empty."""
    model = type(Settings.model_fields[section].default) if section else Settings
    texts = descriptions(model)
    defaults = {name: field.get_default(call_default_factory=True) for name, field in model.model_fields.items()}
    defaults |= dict.fromkeys(DERIVED.get(section, ()))

    rows = [
        (f"`{section}.{name}`" if section else f"`{name}`", _as_toml(default), texts[name])
        for name, default in defaults.items()
        if not isinstance(default, BaseModel)
    ]
    return table(("Setting", "Default", "Description"), rows)


def _as_toml(value: object) -> str:
    if isinstance(value, SecretStr):
        value = value.get_secret_value()
    if isinstance(value, timedelta):
        value = as_duration_setting(value)
    return "not set" if value is None else f"`{json.dumps(value)}`"
