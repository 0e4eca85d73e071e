"""Both inbox guards detect statements that would end a handler's transaction, also if they contain comments."""

from __future__ import annotations

import pytest

from reliamq.idempotency.fence import ends_transaction


@pytest.mark.parametrize(
    "statement", ["commit;", "/* a\n tag */ COMMIT", "-- a tag\nEND", "COMMIT/**/", "ROLLBACK -- to be safe", "; BEGIN"]
)
def test_a_statement_that_ends_the_transaction_is_detected(statement: str) -> None:
    assert ends_transaction(statement, "postgresql")


@pytest.mark.parametrize(
    "statement", ["", "/* COMMIT */ SELECT 1", "/* a */ ROLLBACK /* b */ TO one", "CREATE TEMPORARY TABLE one (a int)"]
)
def test_other_statements_may_run(statement: str) -> None:
    assert not ends_transaction(statement, "mysql")


@pytest.mark.parametrize("statement", ["# a tag\nDROP TABLE one", "/*!50000 TRUNCATE one */"])
def test_only_mysql_commits_implicitly_before_ddl(statement: str) -> None:
    assert (ends_transaction(statement, "mariadb"), ends_transaction(statement, "sqlite")) == (True, False)
