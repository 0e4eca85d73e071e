"""The reference matches the code."""

from __future__ import annotations

import tomllib

from pydantic import BaseModel, TypeAdapter

from reliamq.settings import Settings
from tests.support.docs import (
    titled,
)


def test_the_settings_page_has_every_setting_with_its_default() -> None:
    examples = {"broker", "database", "leases", "durability", "backends", "brokers"}
    shown = tomllib.loads(titled("reference/settings.md", "reliamq.toml"))

    for name, field in Settings.model_fields.items():
        if isinstance(field.default, BaseModel):
            assert set(shown[name]) == set(type(field.default).model_fields)
            assert type(field.default)(**shown[name]) == field.default
        elif name not in examples:
            assert TypeAdapter(field.rebuild_annotation()).validate_python(shown[name]) == field.default, name
