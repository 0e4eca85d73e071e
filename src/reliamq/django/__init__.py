"""reliamq as an app of Django: add `"reliamq.django"` to `INSTALLED_APPS`, and a dict `RELIAMQ` to the settings.

`from reliamq.django import app, outbox` gives the project's one application, and the outbox in Django's transactions.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reliamq.django import outbox
    from reliamq.django.project import app

__all__ = ["app", "outbox"]


def __getattr__(name: str) -> object:
    # The application needs Django's settings, which a process may not have yet when it imports this package
    if name == "app":
        return import_module("reliamq.django.project").app
    raise AttributeError(f"module 'reliamq.django' has no attribute '{name}'")
