"""The rule of the setting `environment`: a marked server accepts only the processes with the same name."""

from __future__ import annotations

import re

from reliamq.spi import ConfigurationError

__all__ = ["NAME_FORM", "WrongEnvironment", "is_environment_name", "require_environment"]

NAME_FORM = "1 to 63 lower-case letters, digits, '.', '_' and '-'"


class WrongEnvironment(ConfigurationError):
    """A server is marked with another environment than that of the process."""


def is_environment_name(text: str) -> bool:
    """Return whether `text` is a valid name for an environment."""
    return re.fullmatch(r"[a-z0-9._-]{1,63}", text) is not None


def require_environment(environment: str | None, mark: str | None, server: str) -> None:
    """Raise WrongEnvironment if a server has a mark that is not `environment`. `server` names it, without secrets."""
    if mark is None or mark == environment:
        return

    # The reader has probably pasted a wrong URL, so the advice names nothing that would remove the protection
    own = f"environment {environment!r}" if environment else "no environment"
    raise WrongEnvironment(
        f"{server} belongs to environment {mark!r}, but this process has {own}; use the URL of a server of your own "
        "environment. To list the configured servers and their marks, run `reliamq environment show MODULE:APP`"
    )
