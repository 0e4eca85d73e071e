"""Reads settings from environment variables, `.env` and TOML files.

An unknown name that begins with `RELIAMQ_` is rejected as a likely typo. Other variables are ignored.
"""

from __future__ import annotations

import json
import os
import re
import tomllib
import unicodedata
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Collection, Iterator, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, TypeGuard, get_args, get_origin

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
from reliamq.settings.entry_names import with_defined_names
from reliamq.settings.env_file import check_env_file
from reliamq.settings.overrides import record_variables
from reliamq.spi import WORKER_NUMBER, ConfigurationError

__all__ = [
    "DELIMITER",
    "PREFIX",
    "PyprojectFile",
    "SettingsFile",
    "VariableSource",
    "decoding_error",
    "is_model",
    "suggest_name",
    "suggest_option",
    "variable_name",
]

PREFIX = "RELIAMQ_"
DELIMITER = "__"
OTHER_VARIABLES = {"RELIAMQ_TRACEBACK", WORKER_NUMBER, "RELIAMQ_TEST_BROKER", "RELIAMQ_TEST_DATABASE"}
"""Variables that are not settings. The CLI reads the first two, and `reliamq.testing.run` reads the others."""
OPTIONS_ELSEWHERE = {
    **{
        name: f"pass {name}= to @app.handler, because each handler has its own"
        for name in ("batch", "concurrency", "effects", "outage", "rate", "retry", "timeout")
    },
    **dict.fromkeys(("attempts", "retries", "max_retries"), "pass retry=Backoff(attempts=…) to @app.handler"),
    **dict.fromkeys(("workers", "processes"), "pass --workers to 'reliamq run'"),
    "log_level": "pass --log-level to the command",
    "log_format": "pass --log-format to the command",
}
"""The advice for options that users look for among the general settings, or in the section `worker`."""

# Kubernetes and Docker set these variables for a service named reliamq
_SERVICE_VARIABLE = re.compile(r"RELIAMQ_(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT(?:_\w+)?|PORT(?:_\d+_(?:TCP|UDP)\w*)?)")
_SIMILAR_TABLE = re.compile(r"(?:tools?\.)?relia[-_]?mq", re.IGNORECASE)
_FIX_BY_CATEGORY = {
    "Zs": "replace it with an ordinary space",
    "Pd": "replace it with a hyphen",
    **dict.fromkeys(("Pi", "Pf"), "replace it with a straight quote"),
    **dict.fromkeys(("Zl", "Zp"), "replace it with a line break"),
    **dict.fromkeys(("Cc", "Cf"), "delete it"),
}


class VariableSource(PydanticBaseSettingsSource):
    """Wraps pydantic's source for the environment or `.env`, and rejects unknown variables.

    Args:
        settings: The settings class.
        source: The source to wrap.
        label: The name of the source in error messages.
        defined: The values from code and from TOML files, whose spelling of a name takes precedence.
    """

    def __init__(
        self,
        settings: type[BaseSettings],
        source: PydanticBaseSettingsSource,
        label: str,
        defined: Sequence[Mapping[str, Any]],
    ) -> None:
        super().__init__(settings)
        self._source = source
        self._label = label
        self._defined = defined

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
        if isinstance(self._source, EnvSettingsSource):
            _restore_backend_texts(values, self._source.env_vars)
        values = with_defined_names(values, self._defined)
        record_variables(self._label, values)
        return _without_overridden(values, self.current_state)

    def _check(self, variables: Mapping[str, str | None]) -> None:
        sections = _sections(self.settings_cls, variables)
        known = {variable_name(name) for name in self.settings_cls.model_fields}
        known.update(OTHER_VARIABLES, sections, *sections.values())
        free_form = (
            variable_name("backends", ""),
            variable_name("brokers", ""),
            variable_name("object_store", "options", ""),
        )

        for name, value in variables.items():
            name = name.upper()
            if not name.startswith(PREFIX) or name.startswith(free_form) or _SERVICE_VARIABLE.fullmatch(name):
                continue

            if name not in known:
                advice = suggest_option(name.removeprefix(PREFIX)) or suggest_name(name, known)
                raise ConfigurationError(f"{name} in {self._label} is not a setting{advice}")
            if name in sections and not _is_json_object(value or ""):
                advice = f"set its fields individually, such as {sections[name][0]}"
                raise ConfigurationError(f"{name} in {self._label} is a section; {advice}")


class _TomlFile(TomlConfigSettingsSource):
    """Reads a TOML file, and reports decoding errors as `ConfigurationError`."""

    def __call__(self) -> dict[str, Any]:
        return _without_overridden(super().__call__(), self.current_state)

    def _read_file(self, file_path: Any) -> dict[str, Any]:
        try:
            text = file_path.read_bytes().decode("utf-8-sig")  # Windows writes a byte order mark
        except UnicodeDecodeError as error:
            raise decoding_error(file_path.name, error) from error

        try:
            return tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            cause = _find_hidden_cause(text, error)
            raise ConfigurationError(f"{file_path.name}: not valid TOML: {error}{cause}") from error


class SettingsFile(_TomlFile):
    """Reads settings from `reliamq.toml`, which must be a regular file if it exists."""

    def __init__(self, settings: type[BaseSettings]) -> None:
        path = Path(str(settings.model_config.get("toml_file")))
        # Docker creates a directory if the file to mount is missing, and pydantic would silently ignore that
        if os.path.lexists(path) and not path.is_file():
            raise ConfigurationError(f"{path} is not a file; replace it with a file, or remove it")
        super().__init__(settings)


class PyprojectFile(_TomlFile, PyprojectTomlConfigSettingsSource):
    """Reads settings from the file `pyproject.toml`."""

    def _read_file(self, file_path: Any) -> dict[str, Any]:
        document = super()._read_file(file_path)
        for table in _tables_in(document):
            if table != ("tool", "reliamq") and _SIMILAR_TABLE.fullmatch(".".join(table)):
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


def _restore_backend_texts(values: dict[str, Any], variables: Mapping[str, str | None]) -> None:
    """Undo the JSON decoding that older versions of pydantic-settings apply, which would change a password like 1e3."""
    sections = values.get("backends")
    for backend, section in sections.items() if isinstance(sections, dict) else ():
        for name in section if isinstance(section, dict) else ():
            if isinstance(text := variables.get(variable_name("backends", backend, name).lower()), str):
                section[name] = text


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
    return name not in OTHER_VARIABLES and not _SERVICE_VARIABLE.fullmatch(name)


def _find_hidden_cause(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return the suffix of a syntax error at a character that is hard to see in an editor, or an empty string."""
    if re.search(r"\r(?!\n)", text):
        return "; a line ends with a carriage return (CR) alone, so save the file with LF or CRLF line endings"

    character = f"{error.doc} "[error.pos]
    fix = _FIX_BY_CATEGORY.get(unicodedata.category(character))
    if fix is None or character in " \t\r\n-":
        return ""

    name = unicodedata.name(character, "control character").lower()
    return f"; the character there is U+{ord(character):04X} ({name}), so {fix}"


def decoding_error(file: str, error: UnicodeDecodeError) -> ConfigurationError:
    """Return the error to raise for a settings file that is not valid UTF-8."""
    if error.object.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return ConfigurationError(f"{file}: not UTF-8 but UTF-16, as Windows PowerShell writes it; save it as UTF-8")

    line = error.object.count(b"\n", 0, error.start) + 1
    return ConfigurationError(f"{file}: not UTF-8 in line {line}; save it as UTF-8")


def variable_name(*path: str) -> str:
    """Return the environment variable of a setting, such as `RELIAMQ_WORKER__LEASE` for `worker`, `lease`."""
    return PREFIX + DELIMITER.join(path).upper()


def suggest_option(name: str) -> str:
    """Return the suffix of an error about an unknown name that is an option elsewhere, or else an empty string."""
    advice = OPTIONS_ELSEWHERE.get(re.sub(r"^worker[._]+", "", name.lower()))
    return "" if advice is None else f"; {advice}"


def suggest_name(name: str, known: Collection[str]) -> str:
    """Return the suffix of an error about an unknown name: the closest known name, or else those of its section."""
    # With their common prefix, all names would look similar
    by_suffix = {candidate.removeprefix(PREFIX): candidate for candidate in known}
    matches = get_close_matches(name.removeprefix(PREFIX), sorted(by_suffix), n=1, cutoff=0.75)
    if matches:
        return f"; did you mean {by_suffix[matches[0]]}?"

    section = name.rpartition(DELIMITER)[0]
    siblings = [candidate for candidate in known if candidate.rpartition(DELIMITER)[0] == section]
    listed = siblings or [candidate for candidate in known if DELIMITER not in candidate]
    return f"; valid names are {', '.join(sorted(listed))}"


def is_model(annotation: object) -> TypeGuard[type[BaseModel]]:
    """Return whether a field with this annotation is a section with fixed fields."""
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def _sections(settings: type[BaseSettings], variables: Collection[str]) -> dict[str, list[str]]:
    """Map the variable of each section, such as `RELIAMQ_WORKER`, to the variables of its settings.

    The sections that the user names, such as `RELIAMQ_SERVICES__LEDGER`, are taken from `variables`.
    """
    # These two sections have no fixed fields, so each lists an example
    found = {
        variable_name("backends"): [variable_name("backends", "embedded", "max_bytes")],
        variable_name("brokers"): [variable_name("brokers", "legacy")],
    }
    for name, field in settings.model_fields.items():
        if is_model(field.annotation):
            found[variable_name(name)] = [variable_name(name, inner) for inner in field.annotation.model_fields]
        elif get_origin(field.annotation) is dict and is_model(model := get_args(field.annotation)[1]):
            found[variable_name(name)] = [variable_name(name, "name", inner) for inner in model.model_fields]
            for key in _keys_below(name, variables):
                found[variable_name(name, key)] = [variable_name(name, key, inner) for inner in model.model_fields]
    return found


def _keys_below(section: str, variables: Collection[str]) -> set[str]:
    prefix = variable_name(section, "")
    suffixes = [name.removeprefix(prefix) for name in map(str.upper, variables) if name.startswith(prefix)]
    return {suffix.partition(DELIMITER)[0] for suffix in suffixes} - {""}


def _is_json_object(text: str) -> bool:
    try:
        return isinstance(json.loads(text), dict)
    except ValueError:
        return False
