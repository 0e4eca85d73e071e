"""`reliamq backends`: lists the installed backends and what each can do."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict
from enum import Enum
from typing import Any

import typer

from reliamq.backends import InstalledBackend, installed_backends
from reliamq.cli.arguments import Json
from reliamq.cli.terminal import print_records

__all__ = ["backends"]


def backends(as_json: Json = False) -> None:
    """List the installed backends.  Exit code 1 if one of them is broken."""
    found = installed_backends()
    described = [_describe(one) for one in found]
    if as_json:
        typer.echo(json.dumps(described))
    else:
        print_records(("backend", "from", "scheme", "what it can do"), [row for one in described for row in _rows(one)])
    raise typer.Exit(1 if any(one.fault and not one.extra_missing for one in found) else 0)


def _describe(backend: InstalledBackend) -> dict[str, Any]:
    schemes = {
        scheme: {name: _plain(value) for name, value in asdict(capabilities).items() if value is not None}
        for scheme, capabilities in backend.schemes.items()
    }
    return {"name": backend.name, "distribution": backend.distribution, "fault": backend.fault, "schemes": schemes}


def _plain(value: object) -> object:
    return value.name.lower() if isinstance(value, Enum) else value


def _rows(backend: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Yield a row of the table for each URL scheme of a backend, or one that says why the backend cannot be used."""
    names = {"name": backend["name"], "distribution": backend["distribution"]}
    if backend["fault"]:
        yield {**names, "scheme": "", "can": backend["fault"]}
    for scheme, capabilities in backend["schemes"].items():
        can = "\n".join(f"{name.replace('_', ' ')}: {value}" for name, value in capabilities.items())
        yield {**names, "scheme": f"{scheme}://", "can": can}
