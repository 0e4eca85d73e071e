"""Creates the project's application from Django's settings."""

from __future__ import annotations

from reliamq.django.application import DjangoReliamq
from reliamq.django.configuration import read_configuration

__all__ = ["app"]

app = DjangoReliamq(read_configuration())
