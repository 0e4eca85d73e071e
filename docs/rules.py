"""Writes the tables of the page *What the audit checks* from the rules of the audits, so that they never differ.

A line ``::rules NAME`` of the page becomes the table of that name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from reliamq.audit import database
from reliamq.parts.rules import Rule
from reliamq.spi import Severity
from reliamq_embedded import audit as embedded
from reliamq_kafka.audit import rules as kafka
from reliamq_nats import audit as nats
from reliamq_postgresql import audit as postgresql
from reliamq_rabbitmq.audit import rules as rabbitmq
from reliamq_rabbitmq.settings import read_settings as rabbitmq_settings
from reliamq_redis.audit import rules as redis
from reliamq_redis.settings import read_settings as redis_settings

WORDS = {Severity.LOSES: "loses", Severity.RISKS: "risks", Severity.NOTE: "note", Severity.UNSEEN: "unseen"}
TABLES: Mapping[str, Callable[[], Iterable[object]]] = {
    "kafka": lambda: (kafka.topic_rules(2), vars(kafka), kafka.broker_rules(2**20, is_new=True)),
    "rabbitmq": lambda: (vars(rabbitmq), rabbitmq.limits(rabbitmq_settings("rabbitmq://r1", {}))),
    "redis": lambda: (vars(redis), redis.replication_rules(redis_settings("redis://r1", {}))),
    "nats": lambda: nats.RULES,
    "postgresql_broker": lambda: postgresql.RULES,
    "embedded": lambda: (vars(embedded),),
    "postgresql": lambda: (database.POSTGRESQL,),
    "mysql": lambda: (database.MYSQL,),
    "sqlite": lambda: (database.SQLITE,),
}


def rules_in(value: object) -> Iterator[Rule]:
    """Yield the rules in a module's names, or in any mapping, list or tuple."""
    if isinstance(value, Rule):
        yield value
    elif isinstance(value, Mapping):
        yield from rules_in([each for name, each in value.items() if not str(name).startswith("__")])
    elif isinstance(value, list | tuple):
        for each in value:
            yield from rules_in(each)


def table(name: str) -> str:
    """Return the rules of one kind of server as a table, each once."""
    rows = dict.fromkeys(
        f"| `{rule.setting}` | {rule.wanted} | {rule.why} | {WORDS[rule.severity]} |"
        for rule in rules_in(tuple(TABLES[name]()))
    )
    return "\n".join(["| what | safe | otherwise | how bad |", "| --- | --- | --- | --- |", *rows])


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Called by MkDocs for each page."""
    return re.sub(r"^::rules (\w+)$", lambda found: table(found[1]), markdown, flags=re.MULTILINE)
