"""`reliamq backends`: lists the installed backends and their capabilities."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from dataclasses import asdict
from enum import Enum
from typing import Any

import typer

from reliamq.backends import InstalledBackend, installed_backends, open_backend
from reliamq.cli.arguments import Json
from reliamq.cli.output.terminal import print_records
from reliamq.spi import (
    AddsPartitions,
    DeletesGroups,
    JoinsForeign,
    KeepsCheckpoints,
    KeepsMetadata,
    KnowsIdentity,
    KnowsLimits,
    ListsGroups,
    ListsPending,
    ScansPending,
    TellsStatus,
)

__all__ = ["backends"]

logger = logging.getLogger("reliamq")

OPTIONAL_CAPABILITIES: dict[str, type] = {
    "status": TellsStatus,
    "pending_messages": ListsPending,
    "pending_scans": ScansPending,
    "checkpoints": KeepsCheckpoints,
    "size_limits": KnowsLimits,
    "identity": KnowsIdentity,
    "group_listing": ListsGroups,
    "group_deletion": DeletesGroups,
    "metadata": KeepsMetadata,
    "repartitioning": AddsPartitions,
    "external_topics": JoinsForeign,
}
PLACEHOLDER_LOCATIONS = ("broker.invalid", "broker.invalid/name", "/name")
"""A server, a server with a namespace, and a file. Creating a backend connects to nothing."""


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
    return {
        "name": backend.name,
        "distribution": backend.distribution,
        "fault": backend.fault,
        "schemes": schemes,
        "optional": {scheme: _find_optional_capabilities(scheme) for scheme in schemes},
    }


def _find_optional_capabilities(scheme: str) -> list[str] | None:
    """Return the optional capabilities that a scheme's backend implements, or None if it cannot be created."""
    for location in PLACEHOLDER_LOCATIONS:
        try:
            backend = open_backend(f"{scheme}://{location}")
        except Exception as error:  # a plugin may need settings, and may raise anything without them
            logger.debug("cannot create a backend for %s://%s: %r", scheme, location, error)
        else:
            return [name for name, protocol in OPTIONAL_CAPABILITIES.items() if isinstance(backend, protocol)]

    return None


def _describe_optional(names: list[str] | None) -> str:
    if names is None:
        return "unknown, because the backend cannot be created without its settings"
    return ", ".join(names).replace("_", " ") or "none"


def _json_value(value: object) -> object:
    return value.name.lower() if isinstance(value, Enum) else value


def _table_rows(backend: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Yield a row for each URL scheme of a backend, or a row that explains why the backend is unusable."""
    names = {"name": backend["name"], "distribution": backend["distribution"]}
    if backend["fault"]:
        yield {**names, "scheme": "", "capabilities": backend["fault"]}

    for scheme, capabilities in backend["schemes"].items():
        values = {**capabilities, "optional": _describe_optional(backend["optional"][scheme])}
        text = "\n".join(f"{name.replace('_', ' ')}: {value}" for name, value in values.items())
        yield {**names, "scheme": f"{scheme}://", "capabilities": text}
