"""`reliamq backends`: lists the installed backends and their capabilities."""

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
    """List the installed backends and their capabilities. Exit code 1: a backend is broken."""
    installed = installed_backends()
    descriptions = [_describe(backend) for backend in installed]

    if as_json:
        typer.echo(json.dumps(descriptions))
    else:
        rows = [row for description in descriptions for row in _table_rows(description)]
        print_records(("backend", "package", "scheme", "capabilities"), rows)
    raise typer.Exit(1 if any(backend.fault and not backend.extra_missing for backend in installed) else 0)


def _describe(backend: InstalledBackend) -> dict[str, Any]:
    schemes = {
        scheme: {name: _json_value(value) for name, value in asdict(capabilities).items() if value is not None}
        for scheme, capabilities in backend.schemes.items()
    }
    return {"name": backend.name, "distribution": backend.distribution, "fault": backend.fault, "schemes": schemes}


def _json_value(value: object) -> object:
    return value.name.lower() if isinstance(value, Enum) else value


def _table_rows(backend: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Yield a row for each URL scheme of a backend, or a row that explains why the backend is unusable."""
    names = {"name": backend["name"], "distribution": backend["distribution"]}
    if backend["fault"]:
        yield {**names, "scheme": "", "capabilities": backend["fault"]}

    for scheme, capabilities in backend["schemes"].items():
        text = "\n".join(f"{name.replace('_', ' ')}: {value}" for name, value in capabilities.items())
        yield {**names, "scheme": f"{scheme}://", "capabilities": text}
