"""The SQL scanner refuses exactly the text after which the real server has left the transaction."""

import random
import re
import sqlite3
from contextlib import closing

import pytest

from reliamq.database import open_sync_engine
from reliamq.database.fence.statements import ends_transaction

TEXTS = 600
FRAGMENTS = [*"'\"`\\;#$[]*/-eé \n\r", "--", "-- ", "/*", "*/", "$$", "$a$", "E'", "; COMMIT; ", "; END"]
HARMLESS = ["SAVEPOINT s ; ROLLBACK TO s", "SAVEPOINT s ; ROLLBACK TO SAVEPOINT s", "SELECT CASE WHEN 1=1 THEN 1 END"]
STATEMENTS = {
    "postgresql": [
        *("COMMIT", "END WORK", "ABORT", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "CLOSE ALL"),
        *("TRUNCATE item", "ANALYZE item", "SELECT 1 # 2", "SELECT 1 AS a$$", "DO $$BEGIN\tNULL;END$$"),
        "CREATE OR REPLACE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END ; END",
        "CREATE OR REPLACE PROCEDURE p() BEGIN ATOMIC END",
    ],
    "mysql": [
        *("COMMIT", "ROLLBACK", "BEGIN", "START TRANSACTION", "COMMIT AND CHAIN", "/*!50000\tCOMMIT*/"),
        *("ANALYZE TABLE item", "CHECK TABLE item", "FLUSH TABLES item", "LOCK TABLES item READ ; UNLOCK TABLES"),
        *("DROP TABLE IF EXISTS temporary", "DROP TEMPORARY TABLE IF EXISTS missing", "CHECKSUM TABLE item"),
        *("SET autocommit = 1", "SET @a = 1 , @@session.autocommit := ON", "SET autocommit = 0"),
        *("SET @autocommit = @@autocommit", "SELECT 1--1", "SELECT 2*/*'*/3"),
        "PREPARE p FROM 'SELECT(1)' ; DROP PREPARE p",
    ],
    "sqlite": [
        *("COMMIT", "END TRANSACTION", "ROLLBACK", "DROP TABLE IF EXISTS missing"),
        "CREATE TRIGGER IF NOT EXISTS t AFTER INSERT ON item BEGIN SELECT CASE WHEN 1 THEN 1 END ; END",
    ],
}


class Texts:
    """Generates valid SQL whose strings, names and comments are full of delimiters."""

    def __init__(self, dialect):
        self.dialect = dialect
        self.random = random.Random(7)

    def noise(self, without=""):
        fragments = self.random.choices(FRAGMENTS, k=self.random.randrange(5))
        return "".join(character for character in "".join(fragments) if character not in without)

    def doubled(self, quote):
        return quote + "x" + self.noise().replace(quote, 2 * quote) + quote

    def escaped(self, quote):
        escape = self.random.choice(["\\", quote])
        return quote + self.noise().replace("\\", "\\\\").replace(quote, escape + quote) + quote

    def line_comment(self):
        if self.dialect == "postgresql":
            return "--" + self.noise("\r\n") + self.random.choice("\r\n")
        return self.random.choice(["-- ", "#"] if self.dialect == "mysql" else ["--"]) + self.noise("\n") + "\n"

    def space(self):
        inner = "/* */" if self.dialect == "postgresql" else "/*"
        comments = [f" /* {self.noise('*')} */", f" /* {inner} {self.noise('*')} */", " " + self.line_comment()]
        return self.random.choice([" ", " ", "\n", *comments])

    def expression(self):
        if self.dialect == "mysql":
            return self.random.choice([self.escaped("'"), self.escaped('"'), "1 AS " + self.doubled("`")])

        choices = [self.doubled("'"), "1 AS " + self.doubled('"')]
        if self.dialect == "sqlite":
            choices += [f"1 AS [{self.noise(']')}]", "1 AS " + self.doubled("`")]
        else:
            choices += [f"$${self.noise('$')}$$", f"$tag${self.noise()}$tag$", "E" + self.escaped("'")]
            choices.append("e" + self.escaped("'") + self.line_comment() + self.escaped("'"))
        return self.random.choice(choices)

    def statement(self):
        if self.random.random() < 0.6:
            return f"SELECT {self.expression()},{self.space()}{self.expression()}"

        statement = self.random.choice(HARMLESS + STATEMENTS[self.dialect])
        words = self.random.choice([statement, statement.lower()]).split(" ")
        return "".join(self.space() + word for word in words)

    def text(self):
        return ";".join(self.statement() for _ in range(self.random.randint(1, 4)))


def compare(dialect, has_ended):
    texts = Texts(dialect)
    verdicts = {text: has_ended(text) for text in (texts.text() for _ in range(TEXTS))}

    assert [text for text, verdict in verdicts.items() if ends_transaction(text, dialect) != verdict] == []
    assert TEXTS / 10 < sum(verdicts.values()) < TEXTS / 2


def compare_with_server(dialect, url):
    with open_sync_engine(url) as engine, closing(engine.raw_connection()) as connection:
        cursor = connection.cursor()
        cursor.execute("CREATE TABLE item (id int)")
        connection.commit()

        def has_ended(text):
            if dialect == "mysql":
                cursor.execute("SET autocommit = 0")
            cursor.execute("SAVEPOINT original")
            try:
                cursor.execute(text)
                cursor.execute("RELEASE SAVEPOINT original")
            except engine.dialect.loaded_dbapi.Error as error:
                if not re.search("(?i)savepoint .* does not exist|only be used in transaction blocks", str(error)):
                    raise
                return True
            finally:
                connection.rollback()
            return False

        compare(dialect, has_ended)


def test_the_scanner_agrees_with_postgresql(postgresql_url):
    compare_with_server("postgresql", postgresql_url)


@pytest.mark.xdist_group("mysql")
def test_the_scanner_agrees_with_mysql(mysql_url):
    multiple_statements = 1 << 16
    compare_with_server("mysql", f"{mysql_url}&client_flag={multiple_statements}")


def test_the_scanner_agrees_with_sqlite():
    def deny_transaction_control(action, *_):
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_TRANSACTION else sqlite3.SQLITE_OK

    def has_ended(text):
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute("CREATE TABLE item (id int)")
            connection.set_authorizer(deny_transaction_control)
            try:
                connection.executescript(text)
            except sqlite3.DatabaseError as error:
                if error.sqlite_errorname != "SQLITE_AUTH":
                    raise
                return True
            return False

    compare("sqlite", has_ended)


@pytest.mark.parametrize("dialect", STATEMENTS)
@pytest.mark.parametrize("opening", ["'", '"', "/* "])
def test_unterminated_text_is_left_to_the_server_to_refuse(dialect, opening):
    assert not ends_transaction(f"SELECT {opening * 10_001}; COMMIT", dialect)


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


@pytest.mark.parametrize(
    "text",
    [
        "SELECT 'a; COMMIT', \"b; END\", $$; COMMIT$$, $x$ $$; COMMIT $x$, E'\\'; COMMIT' -- ; COMMIT",
        "SELECT CASE WHEN a THEN 1 END /* /* */ ; COMMIT */",
        "DO $$ BEGIN PERFORM 1; END $$",
        "ROLLBACK WORK TO SAVEPOINT s",
        "PREPARE p AS SELECT 1; CLOSE c",
    ],
)
def test_harmless_statements_are_not_refused(text: str) -> None:
    assert not ends_transaction(text, "postgresql", has_fence_cursor=True)


def test_a_commit_after_an_escaped_quote_is_found() -> None:
    assert ends_transaction(r"SELECT E'\''; COMMIT; SELECT 'b'", "postgresql")
