"""Detects a version of redis-py that lacks the private API which reliamq uses."""

from __future__ import annotations

import ast
import ssl
from collections.abc import Iterator
from pathlib import Path

from redis.asyncio import SSLConnection

import reliamq_redis

SOURCE = Path(reliamq_redis.__file__).parent
CLIENT = SOURCE / "wire" / "client.py"


def private_names(path: Path) -> Iterator[tuple[str, str]]:
    """Yield the owner and name of each private attribute that a module uses."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.startswith("__"):
            yield ast.unparse(node.value), node.attr


def test_the_private_client_api_exists_and_is_used_in_only_one_module() -> None:
    owners = {owner for path in SOURCE.rglob("*.py") for owner, _ in private_names(path)}
    assert owners <= {"self", "super()"}
    assert set(private_names(CLIENT)) == {("self", "_writer")}

    connection = SSLConnection()
    assert connection._writer is None
    connection.ssl_context.context = ssl.create_default_context()
    assert connection.ssl_context.get() is connection.ssl_context.context
