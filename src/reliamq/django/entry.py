"""Loads the application with all its handlers in a process that `manage.py` did not start, such as a worker.

Pass it to the `reliamq` command as `reliamq.django.entry:app`. `DJANGO_SETTINGS_MODULE` must be set.
"""

from __future__ import annotations

import django
from django.apps import apps

from reliamq.django.project import app

__all__ = ["app"]

if not apps.ready:
    django.setup()
