"""Tests that need Django to be set up."""

import django


def load_tests(loader, tests, pattern):
    names = ["admin", "checks", "connections", "guard", "outbox", "tables", *["tasks"] * (django.VERSION >= (6, 0))]
    return loader.loadTestsFromNames([f"{__name__}.test_{name}" for name in names])
