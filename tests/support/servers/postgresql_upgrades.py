"""The two ways to move a database from PostgreSQL 17 to 18."""

import subprocess

import psycopg
from psycopg.sql import SQL, Literal

from tests.support.servers.postgresql import postgresql_17, postgresql_18
from tests.support.servers.short_lived import as_user, user_for
from tests.support.waiting import wait_until


def execute(url, *statements):
    """Run each statement in its own transaction, and return the first column of the last result."""
    with psycopg.connect(url, autocommit=True) as connection:
        for statement in statements:
            cursor = connection.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


def run_pg_upgrade(old, new):
    """Stop both servers, and give the new, empty one the data of the old one."""
    old.process.stop()
    new.process.stop()

    folder = new.data.parent
    programs = postgresql_18()
    upgrade = [programs / "pg_upgrade", "--no-sync", "-U", "postgres", "-b", postgresql_17(), "-d", old.data]
    disable_checksums = [programs / "pg_checksums", "--disable", "--no-sync"]  # the default has changed in version 18
    for command in (disable_checksums, upgrade):
        subprocess.run([*command, "-D", new.data], check=True, cwd=folder, **as_user(user_for(folder)))


def start_replication(source, target):
    """Copy the schema of one database to another, subscribe to all tables, and wait for the initial copy."""
    schema = subprocess.check_output([postgresql_18() / "pg_dump", "--schema-only", source])
    subprocess.run([postgresql_18() / "psql", "-q", "-v", "ON_ERROR_STOP=1", target], input=schema, check=True)

    execute(source, "CREATE PUBLICATION upgrade FOR ALL TABLES")
    execute(target, SQL("CREATE SUBSCRIPTION upgrade CONNECTION {} PUBLICATION upgrade").format(Literal(source)))
    wait_until(lambda: not execute(target, "SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"))


def finish_replication(source, target, user):
    """Lock the application's user out of the source, let the target catch up, and drop the subscription."""
    execute(source, f"ALTER ROLE {user} NOLOGIN")
    disconnect = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{user}'"
    wait_until(lambda: not execute(source, disconnect))

    (position,) = execute(source, "SELECT pg_current_wal_lsn()")
    wait_until(lambda: execute(source, f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{position}'"))
    execute(target, "DROP SUBSCRIPTION upgrade")


def take_over_port(old, new):
    """Restart the new server at the address of the old one."""
    old.process.stop()
    new.process.stop()

    with open(new.data / "postgresql.conf", "a") as file:
        file.write(f"port = {old.port}\n")
    new.port = old.port
    new.process.start()
