"""reliamq's own connections use the same server and options as Django's."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import URL, make_url

from reliamq.django.database_url import database_url
from reliamq.settings import masked
from reliamq.spi import ConfigurationError

EMPTY = {"NAME": "", "USER": "", "PASSWORD": "", "HOST": "", "PORT": "", "OPTIONS": {}}


def url_for(vendor: str, **entry: Any) -> str:
    return str(database_url(SimpleNamespace(vendor=vendor, settings_dict=EMPTY | entry)))


def test_a_password_may_have_any_character_and_is_masked() -> None:
    url = url_for("postgresql", NAME="shop", USER="a@b", PASSWORD="p@:/ #?%", HOST="db", PORT="6432")  # noqa: S106  # made up

    assert make_url(url) == URL.create("postgresql", "a@b", "p@:/ #?%", "db", 6432, "shop")
    assert masked(url) == "postgresql://a%40b:***@db:6432/shop"


def test_the_options_of_libpq_are_passed_on_and_those_of_django_are_not() -> None:
    options = {"service": "shop", "sslmode": "verify-full", "pool": {"max_size": 4}, "isolation_level": 4}

    assert make_url(url_for("postgresql", OPTIONS=options)).query == {"service": "shop", "sslmode": "verify-full"}


def test_the_role_that_django_assumes_is_assumed_too() -> None:
    options = {"assume_role": "the owner", "options": "-c search_path=shop"}

    url = make_url(url_for("postgresql", OPTIONS=options))

    assert url.query == {"options": r"-c search_path=shop -c role=the\ owner"}


def test_mysql_gets_its_socket_and_its_certificates() -> None:
    url = make_url(url_for("mysql", HOST="/run/db.sock", OPTIONS={"ssl": {"ca": "ca.pem"}, "isolation_level": None}))

    assert (url.host, url.query) == (None, {"unix_socket": "/run/db.sock", "ssl_ca": "ca.pem"})


def test_the_test_database_of_sqlite_in_memory_is_shared() -> None:
    url = make_url(url_for("sqlite", NAME="file:memorydb_default?mode=memory&cache=shared"))

    assert (url.database, url.query) == ("file:memorydb_default", {"mode": "memory", "cache": "shared", "uri": "true"})


def test_the_options_of_mysql_override_its_entry() -> None:
    options = {"host": "real", "port": 3307, "user": "me", "passwd": "word", "database": "shop"}

    assert url_for("mysql", HOST="db", NAME="other", USER="you", OPTIONS=options) == "mysql://me:word@real:3307/shop"


def test_the_entry_of_postgresql_overrides_its_options() -> None:
    assert url_for("postgresql", HOST="real", NAME="shop", OPTIONS={"host": "db"}) == "postgresql://real/shop"


@pytest.mark.parametrize(
    ("mode", "files", "query"),
    [
        ("DISABLED", {"ca": "ca.pem"}, {}),
        ("REQUIRED", {}, {"ssl_check_hostname": "False"}),
        ("VERIFY_CA", {"ca": "ca.pem"}, {"ssl_ca": "ca.pem", "ssl_check_hostname": "False"}),
        ("VERIFY_IDENTITY", {"ca": "ca.pem"}, {"ssl_ca": "ca.pem", "ssl_check_hostname": "True"}),
    ],
)
def test_the_ssl_mode_of_mysql_is_translated(mode: str, files: dict[str, str], query: dict[str, str]) -> None:
    assert make_url(url_for("mysql", OPTIONS={"ssl_mode": mode, "ssl": files})).query == query


def test_a_certificate_that_could_not_be_verified_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="ssl_mode"):
        url_for("mysql", OPTIONS={"ssl_mode": "VERIFY_CA"})


def test_postgresql_may_have_several_hosts_with_their_ports() -> None:
    url = make_url(url_for("postgresql", HOST="one,two", PORT="5432,5433"))

    _, arguments = url.set(drivername="postgresql+psycopg").get_dialect()().create_connect_args(url)

    assert (arguments["host"], arguments["port"]) == ("one,two", "5432,5433")
