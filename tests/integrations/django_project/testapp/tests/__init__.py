"""Tests that need Django to be set up."""

import pkgutil

import django


def load_tests(loader, tests, pattern):
    names = [module.name for module in pkgutil.iter_modules(__path__) if module.name.startswith("test_")]
    if django.VERSION < (6, 0):
        names.remove("test_tasks")
    return loader.loadTestsFromNames([f"{__name__}.{name}" for name in names])
