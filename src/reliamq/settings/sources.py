"""Reads settings from variables of the environment and of `.env`, and from TOML files.

An unknown name that begins with `RELIAMQ_` is refused as probably misspelt.  Variables of other programs are ignored.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from pydantic_settings import (
    BaseSettings,
    DotEnvSettingsSource,
    EnvSettingsSource,
    PydanticBaseSettingsSource,
    PyprojectTomlConfigSettingsSource,
    TomlConfigSettingsSource,
)

from reliamq.parts._partitions import without_overridden_spelling
from reliamq.settings.env_file import check_env_file
from reliamq.spi import WORKER_NUMBER, ConfigurationError

__all__ = ["DELIMITER", "PREFIX", "OurVariables", "PyprojectFile", "SettingsFile", "nearest", "unreadable", "variable"]

PREFIX, DELIMITER = "RELIAMQ_", "__"
NO_SETTINGS = {"RELIAMQ_TRACEBACK", WORKER_NUMBER, "RELIAMQ_TEST_BROKER", "RELIAMQ_TEST_DATABASE"}
"""The command line reads the first two variables, and `reliamq.testing.run` reads the others."""
# Kubernetes and Docker set such variables for a service with the name reliamq
_OF_A_SERVICE = re.compile(r"RELIAMQ_(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT(?:_\w+)?|PORT(?:_\d+_(?:TCP|UDP)\w*)?)")
_LIKE_OUR_TABLE = re.compile(r"(?:tools?\.)?relia[-_]?mq", re.IGNORECASE)


class OurVariables(PydanticBaseSettingsSource):
    """Reads reliamq's settings from `source`: the environment or `.env`.  where: the source's name in errors."""

    def __init__(self, settings: type[BaseSettings], source: PydanticBaseSettingsSource, where: str) -> None:
        super().__init__(settings)
        self._source, self._where = source, where

    def get_field_value(self, field: Any, field_name: str) -> tuple[Any, str, bool]:
        return self._source.get_field_value(field, field_name)

    def __call__(self) -> dict[str, Any]:
        if isinstance(self._source, DotEnvSettingsSource):
            files = self._source.env_file or ()
            for file in [files] if isinstance(files, str | os.PathLike) else files:
                check_env_file(Path(file).expanduser(), self._source.env_file_encoding, _may_be_setting)
        if isinstance(self._source, EnvSettingsSource):
            self._check(self._source.env_vars)
        values = {name: value for name, value in self._source().items() if name in self.settings_cls.model_fields}
        return _without_overridden(values, self.current_state)

    def _check(self, variables: Mapping[str, str | None]) -> None:
        sections = _sections(self.settings_cls)
        known = {variable(name) for name in self.settings_cls.model_fields}.union(NO_SETTINGS, *sections.values())
        for name, value in variables.items():
            name = name.upper()
            if (
                not name.startswith(PREFIX)
                or name.startswith((variable("backends", ""), variable("brokers", "")))
                or _OF_A_SERVICE.fullmatch(name)
            ):
                continue
            if name not in known:
                raise ConfigurationError(f"{name} in {self._where} is no setting{nearest(name, known)}")
            if name in sections and not _is_object(value or ""):
                example = f"set its fields one by one, such as {sections[name][0]}"
                raise ConfigurationError(f"{name} in {self._where} is a section; {example}")


class _TomlFile(TomlConfigSettingsSource):
    """Reads a TOML file, or raises a ConfigurationError that says why it cannot be read."""

    def __call__(self) -> dict[str, Any]:
        return _without_overridden(super().__call__(), self.current_state)

    def _read_file(self, file_path: Any) -> dict[str, Any]:
        try:
            return tomllib.loads(file_path.read_bytes().decode("utf-8-sig"))  # Windows writes a byte order mark
        except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
            raise unreadable(file_path.name, error) from error


class SettingsFile(_TomlFile):
    """Reads settings from the file `reliamq.toml`.  Raises ConfigurationError if it is no file but, say, a folder."""

    def __init__(self, settings: type[BaseSettings]) -> None:
        path = Path(str(settings.model_config.get("toml_file")))
        # Docker makes a folder when the file that it should mount is missing, and pydantic would ignore that
        if os.path.lexists(path) and not path.is_file():
            raise ConfigurationError(f"{path} is no file; make it one, or remove it")
        super().__init__(settings)


class PyprojectFile(_TomlFile, PyprojectTomlConfigSettingsSource):
    """Reads settings from the file `pyproject.toml`."""

    def _read_file(self, file_path: Any) -> dict[str, Any]:
        document = super()._read_file(file_path)
        for table in _tables_in(document):
            if table != ("tool", "reliamq") and _LIKE_OUR_TABLE.fullmatch(".".join(table)):
                written = ".".join(f'"{part}"' if "." in part else part for part in table)
                raise ConfigurationError(f"{file_path.name}: [{written}] is not read; rename it to [tool.reliamq]")

        tools = document.get("tool")
        if not isinstance(tools, dict):
            return {}
        if not isinstance(tools.get("reliamq", {}), dict):
            raise ConfigurationError(
                f"{file_path.name}: 'tool.reliamq' must be a table; write the settings below a line [tool.reliamq]"
            )
        return document


def _without_overridden(values: dict[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Drop each backend's partition count from `values` if a source with higher precedence sets it by another name."""
    sections = values.get("backends")
    overriding_sections = overrides.get("backends")
    if not isinstance(sections, Mapping) or not isinstance(overriding_sections, Mapping):
        return values

    remaining = dict(sections)
    for backend, overriding in overriding_sections.items():
        section = sections.get(backend)
        if isinstance(section, Mapping) and isinstance(overriding, Mapping):
            remaining[backend] = without_overridden_spelling(section, overriding)

    return {**values, "backends": remaining}


def _tables_in(document: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
    """Yield the paths of the tables on the first two levels of a TOML document."""
    for name, table in document.items():
        if isinstance(table, dict):
            yield (name,)
            yield from ((name, inner) for inner, value in table.items() if isinstance(value, dict))


def _may_be_setting(name: str) -> bool:
    return name not in NO_SETTINGS and not _OF_A_SERVICE.fullmatch(name)


def unreadable(file: str, error: ValueError) -> ConfigurationError:
    """Return a ConfigurationError that says why a settings file cannot be read.  error: what its decoder raised."""
    if not isinstance(error, UnicodeDecodeError):
        return ConfigurationError(f"{file}: not valid TOML: {error}")
    if error.object.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return ConfigurationError(f"{file}: not UTF-8 but UTF-16, as Windows PowerShell writes it; save it as UTF-8")
    line = error.object.count(b"\n", 0, error.start) + 1
    return ConfigurationError(f"{file}: not UTF-8 in line {line}; save it as UTF-8")


def variable(*path: str) -> str:
    """Return the environment variable of a setting, such as `RELIAMQ_WORKER__LEASE` for `worker`, `lease`."""
    return PREFIX + DELIMITER.join(path).upper()


def nearest(name: str, known: Collection[str]) -> str:
    """Return the end of an error about an unknown name: the known name that was probably meant, or all known names."""
    ends = {one.removeprefix(PREFIX): one for one in known}  # with the common prefix all names would look alike
    close = get_close_matches(name.removeprefix(PREFIX), sorted(ends), n=1, cutoff=0.75)
    return f"; did you mean {ends[close[0]]}?" if close else f"; there are {', '.join(sorted(known))}"


def _sections(settings: type[BaseSettings]) -> dict[str, list[str]]:
    """Return the variable of each section, such as `RELIAMQ_WORKER`, with the variables of the settings in it."""
    found = {variable("backends"): [variable("backends", "embedded", "max_bytes")]}
    found[variable("brokers")] = [variable("brokers", "legacy")]
    for name, field in settings.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            found[variable(name)] = [variable(name, inner) for inner in field.annotation.model_fields]
    return found


def _is_object(text: str) -> bool:
    try:
        return isinstance(json.loads(text), dict)
    except ValueError:
        return False
