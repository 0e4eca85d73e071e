"""No form of URL shows its secret in a repr or in an error."""

from __future__ import annotations

import pytest

from reliamq import ConfigurationError, Reliamq, Settings, Tenant
from reliamq.backends import open_backend
from reliamq.settings import masked

URLS = [
    "nats://hunter2@host",
    "TLS://hunter2@host:4222",
    "nats://hunter2:@host",
    "nats://hunter2/hunter2+@host",
    "nats://hunter2@a:4222,b:4222",
    "nats://hunter2@a:4222,nats://hunter2@b:4222",
    "nats://a,nats://hunter2@b",
    "nats://hunter2@a,nats://user:hunter2@b",
    "nats://host?token=hunter2",
    "redis://hunter2@host",
    "redis+sentinel://host/main?sentinel_password=hunter2",
    "kafka://hunter2@host",
    "kafka://host?sasl.jaas.config=hunter2",
    "kafka://host:9092;password=hunter2",
    "rabbitmq://host?management_url=https://user:hunter2@host",
    "rabbitmq://host?management_url=https%3A%2F%2Fuser%3Ahunter2%40host",
    "postgresql://user@server:hunter2@host/shop",
    "postgresql://host:5432/shop?password=hunter2@hunter2",
    "postgresql://host/shop?password=hunter2#hunter2",
    "postgresql://host/shop?%70assword=hunter2",
    "postgresql://user:hunter2?key=hunter2@host/shop",
    "postgresql:///?dsn=host%3Ddb+password%3Dhunter2",
    "mssql+pyodbc:///?odbc_connect=UID%3Dada%3BPWD%3Dhunter2",
    "mysql://host/shop?auth=hunter2",
]


@pytest.mark.parametrize("url", URLS)
def test_no_repr_shows_a_secret(url: str) -> None:
    settings = Settings(broker=url, brokers={"other": url}, database=url, leases=url)

    shown = [repr(settings), str(settings), repr(Reliamq(settings)), repr(Tenant("acme", database=url))]

    assert "hunter2" not in "".join(shown)


@pytest.mark.parametrize("url", URLS)
def test_neither_a_backend_nor_its_error_shows_a_secret(url: str) -> None:
    try:
        backend = open_backend(url)
    except ConfigurationError as error:
        shown = str(error)
    else:
        shown = f"{backend!r} {backend.url} {backend.settings!r}"

    assert "hunter2" not in shown


@pytest.mark.parametrize(
    "database",
    ["host=db password=hunter2 user=ada", "host=db password = 'hunter2 hunter2'", "ada:hunter2@db/shop"],
)
def test_a_connection_string_that_is_not_a_url_is_masked(database: str) -> None:
    assert "hunter2" not in repr(Settings(database=database))


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("nats://hunter2@a:4222,b:4222?replicas=3", "nats://***@a:4222,b:4222?replicas=3"),
        ("redis://:hunter2@host/0", "redis://:***@host/0"),
        ("redis://user:p%40ss/w@host", "redis://user:***@host"),
        ("amqp://user:a@b@host", "amqp://user:***@host"),
        ("rabbitmq://user:pa?ss#w@host/", "rabbitmq://user:***@host/"),
        ("amqp://us/er:se#cret@host/", "amqp://us/er:***@host/"),
        ("kafka://host?token=hunter2&acks=all", "kafka://host?token=***&acks=all"),
        ("mysql://host/app?user=ada&passwd=hunter2", "mysql://host/app?user=ada&passwd=***"),
        ("rabbitmq://user:hunter2", "rabbitmq://user:***"),
        ("kafka://host1:9092,host2:9092?acks=all", "kafka://host1:9092,host2:9092?acks=all"),
        ("redis://[::1]:6379/0", "redis://[::1]:6379/0"),
        ("embedded:///app.db", "embedded:///app.db"),
        ("nats://a:4222,nats://b:4222", "nats://a:4222,nats://b:4222"),
        ("postgresql+psycopg://ada@db:5432/shop", "postgresql+psycopg://ada@db:5432/shop"),
        ("embedded:///home/ada@corp/broker.db", "embedded:///home/ada@corp/broker.db"),
        ("sqlite:///C:/Users/ada@corp/shop.db", "sqlite:///C:/Users/ada@corp/shop.db"),
    ],
)
def test_only_the_secrets_of_a_url_are_masked(url: str, shown: str) -> None:
    assert masked(url) == shown
