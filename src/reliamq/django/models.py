"""Gives the admin's two pages their names and permissions.  The models have no tables and no rows.

reliamq's tables have no models, because their names are settings, and because only reliamq may change their rows.
"""

from __future__ import annotations

from typing import Any

from django.db import models

__all__ = ["DeadLetter", "ParkedRow"]


class _NoRows(models.Manager):
    """Keeps commands that read every model, such as `dumpdata`, from asking for a table."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class _Page(models.Model):
    id = models.CharField(primary_key=True, max_length=200)
    objects = _NoRows()

    class Meta:
        abstract = True
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)


class ParkedRow(_Page):
    """Stands for the rows of the outbox that the broker has rejected at every attempt."""

    class Meta(_Page.Meta):
        permissions = (("requeue_parkedrow", "Can requeue parked row"), ("drop_parkedrow", "Can drop parked row"))


class DeadLetter(_Page):
    """Stands for the messages that a group has given up.  They are on the broker."""

    class Meta(_Page.Meta):
        permissions = (("replay_deadletter", "Can replay dead letter"), ("drop_deadletter", "Can drop dead letter"))
