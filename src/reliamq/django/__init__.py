"""Django integration: add `"reliamq.django"` to `INSTALLED_APPS`, and a `RELIAMQ` dict to the settings.

`from reliamq.django import app, outbox` imports the project's application, and an outbox that uses Django transactions.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from reliamq.cli import process_one

if TYPE_CHECKING:
    from reliamq.django import outbox
    from reliamq.django.project import app

__all__ = ["app", "outbox"]

if sys.argv[1:2] == ["reliamq"]:  # Django imports the whole project before it loads that command
    process_one.exit_on_sigterm()


def __getattr__(name: str) -> object:
    # The application needs Django's settings, which may not be configured yet when this package is imported
    if name == "app":
        return import_module("reliamq.django.project").app
    raise AttributeError(f"module 'reliamq.django' has no attribute '{name}'")
