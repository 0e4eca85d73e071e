"""Discovers the project's topics, handlers and tasks when Django starts."""

from __future__ import annotations

import django
from django.apps import AppConfig
from django.db.models.signals import post_migrate
from django.utils.module_loading import autodiscover_modules

from reliamq.django.configuration import hide_passwords

__all__ = ["ReliamqConfig"]


class ReliamqConfig(AppConfig):
    """The configuration of the `reliamq.django` app."""

    name = "reliamq.django"
    label = "reliamq"
    verbose_name = "reliamq"

    def ready(self) -> None:
        """Register the system checks, and import the modules that declare topics, handlers and tasks."""
        from reliamq.django.checks import register_checks
        from reliamq.django.project import app
        from reliamq.django.tables import create_without_migrations

        post_migrate.connect(create_without_migrations, sender=self)
        hide_passwords()
        register_checks()
        autodiscover_modules(*app.modules)
        if django.VERSION >= (6, 0):
            from reliamq.django.task_backend import declare_queues

            declare_queues()
