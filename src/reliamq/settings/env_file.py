"""Finds settings in a `.env` file that python-dotenv would silently skip or leave empty."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from dotenv.parser import Binding, parse_stream

from reliamq.spi import ConfigurationError

__all__ = ["check_env_file"]

_NAME = re.compile(r"(?<![\w{$])RELIAMQ_\w+", re.IGNORECASE)
_REFERENCE_WITHOUT_DEFAULT = re.compile(r"\$\{([^}:]*)\}")


def check_env_file(path: Path, encoding: str | None, is_setting: Callable[[str], bool]) -> None:
    """Check the lines that mention settings. Lines of other programs are ignored, and no error shows a value.

    Args:
        path: The file. A missing file is accepted, and so is a pipe, which cannot be read a second time.
        encoding: The encoding of the file.
        is_setting: Tells whether an upper-case name with reliamq's prefix belongs to the settings.

    Raises:
        ConfigurationError: A line is not an assignment, or refers to a variable that is not set.
    """
    if not path.is_file():
        return

    with path.open(encoding=encoding) as file:
        bindings = list(parse_stream(file))

    overridden = {name.upper() for name, value in os.environ.items() if value}
    unresolved: dict[str, str | None] = {}
    errors: dict[str, str] = {}

    for binding in bindings:
        name = _mentioned_name(binding)
        missing = _missing_variable(binding.value or "", unresolved)
        if binding.key is not None:
            unresolved[binding.key] = missing

        if name is None or not is_setting(name) or name in overridden:
            continue

        place = f"{path}, line {_line_number(binding)}"
        if binding.value is None or (binding.key or "").upper() != name:
            raise ConfigurationError(f"{place}: this is not a valid assignment; write {name}=value")

        errors.pop(name, None)  # the last assignment wins
        if missing is not None:
            errors[name] = (
                f"{place}: {name} refers to {missing}, which is not set; "
                f"set it, or give a default as in ${{{missing}:-value}}"
            )

    if errors:
        raise ConfigurationError("; ".join(errors.values()))


def _mentioned_name(binding: Binding) -> str | None:
    text = re.sub(r"(?m)(^|\s)#.*", "", binding.original.string) if binding.error else binding.key
    match = _NAME.search(text or "")
    return None if match is None else match[0].upper()


def _missing_variable(value: str, unresolved: Mapping[str, str | None]) -> str | None:
    """Return the first unset variable that a value depends on, directly or through earlier lines."""
    for reference in _REFERENCE_WITHOUT_DEFAULT.findall(value):
        missing = unresolved.get(reference, None if reference in os.environ else reference)
        if missing is not None:
            return missing
    return None


def _line_number(binding: Binding) -> int:
    text = binding.original.string
    leading_whitespace = text[: len(text) - len(text.lstrip())]
    return binding.original.line + leading_whitespace.count("\n")
