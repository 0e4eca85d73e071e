"""Keeps messages out of a copy of the outbox that no relay reads.

Without `tables.schema`, a transaction finds the outbox in the schema that it has selected, and migrations often create
the tables in every schema. A copy is *unused* while its lease table is empty, because `create_tables`, an application
and a relay all fill that table. Messages for an unused copy go to the outbox in the connection's default schema, if
that is in use. While no copy is in use yet, they go there if the setting `database` says that its relay will read it.

A *survey* looks for unused copies at most once a minute. Only if there are any is each transaction's schema queried.
The queries run in the user's transaction, which a missing table or permission must not abort. They are yielded as plain
text, so that sessions and all drivers share this code.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import URL, Dialect, Table, event, make_url

from reliamq.database import MYSQL
from reliamq.database.native.sql import literal, quoted, schemas_in
from reliamq.outbox.target import Target, in_schema, settings_of
from reliamq.settings.tables import is_schema
from reliamq.topics import Topic
from reliamq.topics.namespaces import SINGLE_NAMESPACE

__all__ = ["Producer", "is_settled", "place", "place_async"]

type Queries[T] = Generator[str, Any, T]
"""Yields SQL, and receives the first row of its result, or None."""

SURVEY_SECONDS = 60.0

# The size of a table needs no permission
POSTGRESQL_SURVEY = """
SELECT count(*) AS total, count(*) FILTER (WHERE pg_relation_size(oid) > 0) AS used
FROM pg_class WHERE relname = '{table}' AND relkind = 'r'
"""
POSTGRESQL_DEFAULT = """
SELECT nspname, pg_relation_size(pg_class.oid) > 0,
  has_table_privilege(to_regclass(quote_ident(nspname) || '.{lease}'), 'SELECT')
FROM (
  SELECT pg_namespace.oid, nspname, number
  FROM pg_settings, unnest(string_to_array(reset_val, ',')) WITH ORDINALITY AS path (entry, number), pg_namespace
  WHERE name = 'search_path' AND has_schema_privilege(pg_namespace.oid, 'USAGE')
    AND nspname IN (lower(trim(entry)), replace(trim(entry, ' "'), '$user', current_user))
) AS schemas JOIN pg_class ON relnamespace = schemas.oid AND relname = '{table}'
WHERE (SELECT pg_relation_size(to_regclass({selected})) = 0)
ORDER BY number LIMIT 1
"""
# The statistics may be outdated, so that a used copy counts as unused until it is queried
MYSQL_SURVEY = """
SELECT count(*), count(CASE WHEN table_rows > 0 THEN 1 END) FROM information_schema.tables WHERE table_name = '{table}'
"""
MYSQL_READABLE = """
SELECT count(*) FROM information_schema.columns
WHERE table_schema IN ('{selected}', '{default}') AND table_name = '{table}' AND ordinal_position = 1
  AND find_in_set('select', privileges)
"""
HAS_ROW = "SELECT 1 FROM {schema}.{table} WHERE {condition} LIMIT 1"


@dataclass(frozen=True, slots=True)
class Producer:
    """What is known about a transaction without a query.

    Attributes:
        owner: An object that stands for the database, and keeps the survey while it exists.
        dialect: The SQL dialect.
        database: The database that the connection was opened with, if that is known. Only MySQL needs it.
        mapped_schema: The schema that a `schema_translate_map` selects.
        is_django: Django's migrations fill the lease table, so the lock table shows whether a copy is used.
    """

    owner: object
    dialect: Dialect
    database: str | None
    mapped_schema: str | None = None
    is_django: bool = False


@dataclass(slots=True)
class _Survey:
    expires_at: float = 0.0
    has_unused_copies: bool = False
    copies_in_use: int = 0
    served_schemas: set[str] = field(default_factory=set)


_surveys = WeakKeyDictionary[object, dict[Target, _Survey]]()


@event.listens_for(Table, "after_create")
def _forget_surveys(table: Table, *_: object, **__: object) -> None:
    """Notice at once that this process has migrated a new schema."""
    if table.name.endswith("outbox_lease"):
        _surveys.clear()


def is_settled(topic: Topic[Any], target: Target, owner: object, dialect: Dialect) -> bool:
    """Return whether a message belongs into `target`, whichever schema is selected. Otherwise, call `place`."""
    if dialect.name == "sqlite" or target.tables.settings.schema or topic.namespaces is not SINGLE_NAMESPACE:
        return True

    survey = _recent_survey(owner, target)
    return survey is not None and not survey.has_unused_copies


def place(topic: Topic[Any], target: Target, producer: Producer, fetch: Callable[[str], object]) -> Target:
    """Return the outbox for a transaction's message. `fetch` runs a query there, and returns its first row or None."""
    queries = _place(topic, target, producer)
    row = None
    while True:
        try:
            query = queries.send(row)
        except StopIteration as result:
            return target if result.value is None else in_schema(target, result.value)
        row = fetch(query)


async def place_async(
    topic: Topic[Any], target: Target, producer: Producer, fetch: Callable[[str], Awaitable[object]]
) -> Target:
    """Do what `place` does, on an async connection."""
    queries = _place(topic, target, producer)
    row = None
    while True:
        try:
            query = queries.send(row)
        except StopIteration as result:
            return target if result.value is None else in_schema(target, result.value)
        row = await fetch(query)


def _recent_survey(owner: object, target: Target) -> _Survey | None:
    survey = _surveys.get(owner, {}).get(target)
    return survey if survey is not None and time.monotonic() < survey.expires_at else None


def _renew_survey(target: Target, producer: Producer, table: str) -> Queries[_Survey]:
    is_mysql = producer.dialect.name in MYSQL
    surveys = _surveys.setdefault(producer.owner, {})
    survey = surveys.get(target) or _Survey()

    # On MySQL, reading the catalog begins the transaction's snapshot, so it is repeated only after a USE
    is_renewal = is_mysql and target in surveys
    if not is_renewal or (yield from _unknown_database(producer, survey)):
        total, used = yield (MYSQL_SURVEY if is_mysql else POSTGRESQL_SURVEY).format(table=table)
        survey.has_unused_copies = total > max(used, 1)
        survey.copies_in_use = used

    survey.expires_at = time.monotonic() + SURVEY_SECONDS
    surveys[target] = survey
    return survey


def _place(topic: Topic[Any], target: Target, producer: Producer) -> Queries[str | None]:
    """Return the schema to which the message must be redirected, or None."""
    table = f"{target.tables.settings.prefix}lock" if producer.is_django else target.tables.lease.name
    survey = _recent_survey(producer.owner, target) or (yield from _renew_survey(target, producer, table))
    if not survey.has_unused_copies:
        return None

    database = settings_of(topic).database
    url = None if database is None else make_url(database)
    if url is not None and url.get_backend_name() == "sqlite":  # the test harness, which reads the test's connection
        return None
    if producer.dialect.name in MYSQL:
        return (yield from _place_on_mysql(producer, table, survey, url))
    return (yield from _place_on_postgresql(producer, table, target.tables.lease.name, survey, url))


def _place_on_postgresql(
    producer: Producer, table: str, lease: str, survey: _Survey, url: URL | None
) -> Queries[str | None]:
    selected = ".".join(quoted(part) for part in (producer.mapped_schema, table) if part is not None)
    row = yield POSTGRESQL_DEFAULT.format(table=table, lease=lease, selected=literal(selected))
    if row is None:
        return None

    default, is_used, may_read = row
    relay_path = () if url is None else _search_path_of(url)
    if not is_schema(default) or (relay_path and relay_path[0] != quoted(default)):
        return None
    if not is_used and not _is_before_first_start(survey, url):
        return None

    # Where each schema has its own relay, that of a new schema may start later, and the default schema may have none
    if survey.copies_in_use > 1 and default not in survey.served_schemas:
        if not may_read or not (yield _select_any(producer, default, lease, "until > 0")):
            return None
        survey.served_schemas.add(default)
    return str(default)


def _is_before_first_start(survey: _Survey, url: URL | None) -> bool:
    return url is not None and not survey.copies_in_use and not survey.served_schemas


def _search_path_of(url: URL) -> Sequence[str]:
    found = re.search(r"search_path=(\S+)", " ".join(url.normalized_query.get("options", ())))
    return () if found is None else schemas_in(found[1])


def _place_on_mysql(producer: Producer, table: str, survey: _Survey, url: URL | None) -> Queries[str | None]:
    configured = None if url is None else url.database
    default = producer.database
    if default is None or not is_schema(default) or configured not in (None, default):
        return None

    if (selected := (yield from _unknown_database(producer, survey))) is None:
        return None

    (readable,) = yield MYSQL_READABLE.format(selected=selected, default=default, table=table)
    if readable < len((selected, default)):
        return None
    if (yield _select_any(producer, selected, table)):
        survey.served_schemas.add(selected)
        return None
    return default if _is_before_first_start(survey, url) or (yield _select_any(producer, default, table)) else None


def _unknown_database(producer: Producer, survey: _Survey) -> Queries[str | None]:
    """Return the database that a transaction has selected on MySQL, unless it is the default or is known to be used."""
    if producer.database is None:
        return None

    selected = producer.mapped_schema or (yield "SELECT DATABASE()")[0]
    is_known = selected == producer.database or selected in survey.served_schemas
    return selected if is_schema(selected) and not is_known else None


def _select_any(producer: Producer, schema: str, table: str, condition: str = "true") -> str:
    quote = producer.dialect.identifier_preparer.quote_identifier
    return HAS_ROW.format(schema=quote(schema), table=quote(table), condition=condition)
