"""Which SQL counts as a change to the session."""

from __future__ import annotations

import pytest

from reliamq.database.session_state.statements import find_session_change

LASTING = {
    "postgresql": [
        "SELECT 1; /* ; */ set role reader",
        "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
        "SET local.user = 'a'",
        "RESET ALL",
        "LISTEN news",
        "PREPARE one AS SELECT 1",
        "DECLARE rows CURSOR WITH HOLD FOR SELECT 1",
        "SELECT 1 INTO TEMP scratch",
        "CREATE TABLE pg_temp.scratch (id int)",
        "SELECT pg_try_advisory_lock(1)",
        "SELECT pg_catalog.set_config('a.b', concat('a', true), false)",
        "DO $body$ BEGIN IF true THEN SET work_mem = '1MB'; END IF; END $body$",
    ],
    "mysql": ["/*!40101SET NAMES latin1 */", "USE other", "SELECT @n:=1", "CREATE TEMPORARY TABLE t (id int)"],
    "sqlite": ["PRAGMA main.cache_size(10)", "ATTACH 'other.db' AS other", "CREATE TABLE temp.scratch (id)"],
}
HARMLESS = {
    "postgresql": [
        "UPDATE account\nSET note = '; SET role reader'",
        "SET TRANSACTION READ ONLY; SET CONSTRAINTS ALL DEFERRED; SET LOCAL ROLE reader",
        "WITH one AS (SELECT 1) INSERT INTO temp SELECT * FROM one",
        "SELECT pg_advisory_xact_lock(1), set_config('a.b', concat('a', false), true)",
        "DO $$ BEGIN UPDATE account SET id = 1; END $$",
    ],
    "mysql": ["UPDATE account SET note = ' INTO @a'", "SELECT @@time_zone", "SET TRANSACTION READ ONLY"],
    "sqlite": ["PRAGMA main.table_info(account)", "PRAGMA foreign_keys", "PRAGMA defer_foreign_keys = ON"],
}


@pytest.mark.parametrize("dialect", LASTING)
def test_only_changes_that_outlast_the_transaction_are_found(dialect: str) -> None:
    assert [text for text in LASTING[dialect] if not find_session_change(text, dialect)] == []
    assert [text for text in HARMLESS[dialect] if find_session_change(text, dialect)] == []


def test_set_config_is_local_only_if_its_parameter_is_certainly_true() -> None:
    text = "SELECT set_config('a.b', $1, $2)"

    assert not find_session_change(text, "postgresql", ("a", True))
    assert find_session_change(text, "postgresql", (True, False))
    assert find_session_change(text, "postgresql")
    assert find_session_change(f"{text}; RESET ALL", "postgresql", ("a", True))
