"""Unmanaged models that give the two admin pages their names and permissions. They have no tables and no rows.

reliamq's real tables have no models, because their names are configurable, and only reliamq may change their rows.
"""

from __future__ import annotations

from typing import Any

from django.db import models

__all__ = ["DeadLetter", "ParkedRow"]


class _EmptyManager(models.Manager):
    """Prevents commands that read every model, such as `dumpdata`, from querying a table that does not exist."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class _AdminPage(models.Model):
    id = models.CharField(primary_key=True, max_length=200)
    objects = _EmptyManager()

    class Meta:
        abstract = True
        managed = False
        base_manager_name = "objects"
        default_permissions = ("view",)


class ParkedRow(_AdminPage):
    """Represents outbox messages that were parked because the broker rejected every attempt to publish them."""

    class Meta(_AdminPage.Meta):
        permissions = (("requeue_parkedrow", "Can requeue parked row"), ("drop_parkedrow", "Can drop parked row"))


class DeadLetter(_AdminPage):
    """Represents the messages in the dead-letter queues of consumer groups. They are stored on the broker."""

    class Meta(_AdminPage.Meta):
        permissions = (("replay_deadletter", "Can replay dead letter"), ("drop_deadletter", "Can drop dead letter"))
