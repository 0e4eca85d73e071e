"""Checks of arguments.  Settings from files, the environment and URLs are checked by pydantic instead."""

from __future__ import annotations

from datetime import timedelta

from reliamq.spi.errors import ConfigurationError

__all__ = ["NAME_CHARACTERS", "check_name", "check_time", "check_whole_number", "need", "shown"]

NAME_CHARACTERS = 150
"""The longest name of a topic or group that every database column and every broker accepts."""
SHOWN_CHARACTERS = 60
NOTHING = timedelta(0)


def need(fine: bool, what: str, wanted: str, value: object) -> None:
    """Raise ConfigurationError unless `fine`.  what: the name of the parameter.  wanted: what `value` must be."""
    if not fine:
        raise ConfigurationError(f"{what} must be {wanted}, not {shown(value)}")


def shown(value: object) -> str:
    """Describe a value for an error message: its type, and the beginning of its `repr`."""
    if value is None:
        return "None"
    if isinstance(value, type):
        return f"the class {value.__name__}"
    text = repr(value)
    return f"{type(value).__name__} {text if len(text) <= SHOWN_CHARACTERS else text[:SHOWN_CHARACTERS] + '…'}"


def check_name(what: str, name: object) -> None:
    """Raise ConfigurationError unless `name` can be the name of a topic or group.  what: the parameter's name."""
    # It becomes a part of paths and of names in other systems
    wanted = f"1 to {NAME_CHARACTERS} printable characters without spaces, '/' and '@'"
    fine = isinstance(name, str) and name.isprintable() and not set(name) & set(" /@")
    need(fine and 0 < len(str(name)) <= NAME_CHARACTERS, what, wanted, name)


def check_whole_number(what: str, number: object, *, least: int) -> None:
    """Raise ConfigurationError unless `number` is an int of at least `least`.  what: the parameter's name."""
    need(isinstance(number, int) and not isinstance(number, bool), what, "a whole number", number)
    need(isinstance(number, int) and number >= least, what, f"at least {least}", number)


def check_time(what: str, time: object, *, may_be_zero: bool = False) -> None:
    """Raise ConfigurationError unless `time` is a timedelta above 0, or 0 if allowed.  what: the parameter's name."""
    hint = f"; write timedelta(seconds={time!r})" if isinstance(time, int | float) else ""
    if not isinstance(time, timedelta):
        raise ConfigurationError(f"{what} must be a timedelta, not {shown(time)}{hint}")
    if time < NOTHING or (not may_be_zero and not time):
        raise ConfigurationError(
            f"{what} must {'not be negative' if may_be_zero else 'be longer than nothing'}: {time}"
        )
