"""A PostgreSQL server whose ``statement_timestamp()``, the clock that reliamq reads, can be stepped."""

from contextlib import contextmanager

import psycopg

from tests.support.servers.postgresql import run_postgresql

SHADOW_CLOCK = """
CREATE TABLE public.clock_offset AS SELECT 0.0::float AS seconds;
CREATE FUNCTION public.statement_timestamp() RETURNS timestamptz STABLE LANGUAGE sql
  AS 'SELECT pg_catalog.statement_timestamp() + make_interval(secs => seconds) FROM public.clock_offset'"""


class DatabaseClock:
    def __init__(self, url):
        self._url = url

    def set_offset(self, seconds):
        with psycopg.connect(self._url) as connection:
            connection.execute("UPDATE public.clock_offset SET seconds = %s", [seconds])


@contextmanager
def postgresql_with_clock():
    """Yield a server, and the clock of its database ``postgres``."""
    with run_postgresql(search_path="public, pg_catalog") as server:
        url = server.url("postgres")
        with psycopg.connect(url) as connection:
            connection.execute(SHADOW_CLOCK)
        yield server, DatabaseClock(url)
