"""reliamq's own connections go where Django's go, with the same options."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from sqlalchemy import URL, make_url

from reliamq.django.database_url import database_url
from reliamq.settings import masked

EMPTY = {"NAME": "", "USER": "", "PASSWORD": "", "HOST": "", "PORT": "", "OPTIONS": {}}


def written(vendor: str, **entry: Any) -> str:
    return str(database_url(SimpleNamespace(vendor=vendor, settings_dict=EMPTY | entry)))


def test_a_password_may_have_any_character_and_is_masked() -> None:
    url = written("postgresql", NAME="shop", USER="a@b", PASSWORD="p@:/ #?%", HOST="db", PORT="6432")  # noqa: S106  # made up

    assert make_url(url) == URL.create("postgresql", "a@b", "p@:/ #?%", "db", 6432, "shop")
    assert masked(url) == "postgresql://a%40b:***@db:6432/shop"


def test_the_options_of_libpq_are_passed_on_and_those_of_django_are_not() -> None:
    options = {"service": "shop", "sslmode": "verify-full", "pool": {"max_size": 4}, "isolation_level": 4}

    assert make_url(written("postgresql", OPTIONS=options)).query == {"service": "shop", "sslmode": "verify-full"}


def test_the_role_that_django_assumes_is_assumed_too() -> None:
    options = {"assume_role": "the owner", "options": "-c search_path=shop"}

    url = make_url(written("postgresql", OPTIONS=options))

    assert url.query == {"options": r"-c search_path=shop -c role=the\ owner"}


def test_mysql_gets_its_socket_and_its_certificates() -> None:
    url = make_url(written("mysql", HOST="/run/db.sock", OPTIONS={"ssl": {"ca": "ca.pem"}, "isolation_level": None}))

    assert (url.host, url.query) == (None, {"unix_socket": "/run/db.sock", "ssl_ca": "ca.pem"})


def test_the_test_database_of_sqlite_in_memory_is_shared() -> None:
    url = make_url(written("sqlite", NAME="file:memorydb_default?mode=memory&cache=shared"))

    assert (url.database, url.query) == ("file:memorydb_default", {"mode": "memory", "cache": "shared", "uri": "true"})
