"""Settings are validated without connecting, and those that would weaken a guarantee are refused (P1 C1)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import trustme

from reliamq import ConfigurationError
from reliamq.spi import ReliamqError
from reliamq_rabbitmq.settings import FORBIDDEN, read_settings
from reliamq_rabbitmq.wire.login import Login, current_login
from tests.backends.rabbitmq.test_security import all_texts
from tests.support.servers.rabbitmq import PASSWORD


@pytest.mark.parametrize("setting", FORBIDDEN)
def test_a_setting_that_weakens_a_promise_is_refused_by_name_in_the_section_and_in_the_url(setting: str) -> None:
    with pytest.raises(ConfigurationError, match=setting):
        read_settings("rabbitmq://127.0.0.1", {setting: "1"})
    with pytest.raises(ConfigurationError, match=setting):
        read_settings(f"rabbitmq://127.0.0.1?{setting}=1", {})


@pytest.mark.parametrize("query", ["replicas=0", "lanes=7", "lane=4", "heartbeat_seconds=x", "prefetch=0"])
def test_a_wrong_value_or_a_misspelt_name_is_named(query: str) -> None:
    with pytest.raises(ConfigurationError, match=query.partition("=")[0]):
        read_settings(f"rabbitmq://127.0.0.1?{query}", {})


@pytest.mark.parametrize(
    ("url", "servers", "virtual_host", "tls"),
    [
        ("rabbitmq://a", ("a:5672",), "/", False),
        ("amqp://a:1,b", ("a:1", "b:5672"), "/", False),
        ("rabbitmqs://a,b/shop", ("a:5671", "b:5671"), "shop", True),
        ("amqps://a/%2Fx", ("a:5671",), "/x", True),
    ],
)
def test_a_url_names_servers_and_a_virtual_host(
    url: str, servers: tuple[str, ...], virtual_host: str, tls: bool
) -> None:
    settings = read_settings(url, {})

    assert (settings.servers, settings.virtual_host, settings.tls) == (servers, virtual_host, tls)
    assert asyncio.run(current_login(settings)) == Login("guest", "guest")


def test_a_url_accepts_the_parameter_names_of_the_rabbitmq_manual() -> None:
    settings = read_settings("amqps://a?heartbeat=30&cacertfile=ca.pem", {})

    assert (settings.heartbeat_seconds, settings.ca_file) == (30, "ca.pem")


def test_a_password_may_be_in_the_section_and_its_user_in_the_url() -> None:
    settings = read_settings("rabbitmq://orders@r1", {"password": "secret"})

    assert asyncio.run(current_login(settings)) == Login("orders", "secret")


@pytest.mark.parametrize("url", ["rabbitmq://[::1]:5672", "rabbitmq://[::1]"])
def test_an_ipv6_address_is_a_server(url: str) -> None:
    assert read_settings(url, {}).servers == ("[::1]:5672",)


@pytest.mark.parametrize("port", ["²", "0", "65536", "-1", "5672x", ""])
def test_an_invalid_port_is_refused(port: str) -> None:
    with pytest.raises(ConfigurationError, match="not a valid host:port"):
        read_settings(f"rabbitmq://host:{port}", {})


def test_the_management_url_defaults_to_every_node() -> None:
    assert read_settings("rabbitmq://a,b:1", {}).management == ["http://a:15672", "http://b:15672"]
    assert read_settings("rabbitmqs://a,b:1", {}).management == ["https://a:15671", "https://b:15671"]
    assert read_settings("rabbitmq://a,b", {"management_url": "http://c:1/"}).management == ["http://c:1"]


@pytest.mark.parametrize("name", ["ca_file", "cert_file", "key_file"])
def test_a_missing_file_is_named_with_its_setting(name: str, tmp_path: Path) -> None:
    trustme.CA().cert_pem.write_to_path(tmp_path / "valid.pem")
    files = {"cert_file": str(tmp_path / "valid.pem"), name: str(tmp_path / "missing.pem")}
    with pytest.raises(ConfigurationError, match=rf"'{name}' must name .*missing\.pem': No such file") as caught:
        read_settings("rabbitmqs://user@host", {"password": PASSWORD, **files}).ssl_context()
    assert PASSWORD not in all_texts(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "rabbitmq://user:pass/word-of-mine@host:5672",
        "rabbitmq://user:pass?word-of-mine@host:5672",
        "rabbitmq://user:12?word-of-mine@host:5672",
        "rabbitmq://user:12/word-of-mine@host:5672",
        "amqp://user:12#word-of-mine@host:5672",
        "amqp://user:word-of-mine[1@host:5672",
        "amqp://user:word-of-mine℀x@host:5672",
    ],
)
def test_a_password_that_breaks_the_url_is_not_shown(url: str) -> None:
    with pytest.raises(ConfigurationError, match="percent-encode") as caught:
        read_settings(url, {})
    assert "word-of-mine" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "section", "fault"),
    [
        ("rabbitmq://host?ca_file=/a.pem", {}, "write rabbitmqs://"),
        ("rabbitmqs://host?key_file=k.pem", {}, "a client key requires its certificate"),
        ("rabbitmq://user@host", {}, "the user has no password"),
        ("rabbitmq://host", {"password": "hidden-one"}, "no user"),
        ("rabbitmq://u:hidden-one@host:port", {}, "'host:port' is not a valid host:port"),
        ("rabbitmq://u:hidden-one@host?lanes=3", {}, "lanes: "),
        ("rabbitmq://u:hidden-one@host?replicas=2", {}, "replicas 2 is even"),
        ("rabbitmq://host?management_url=host:15672", {}, "http://"),
        ("rabbitmq://host", {"username": "u", "password": ["hidden-one"]}, "password: "),
    ],
)
def test_a_contradiction_is_named_without_the_password(url: str, section: dict[str, object], fault: str) -> None:
    with pytest.raises(ReliamqError) as caught:
        read_settings(url, section)
    assert fault in str(caught.value)
    assert "hidden-one" not in all_texts(caught.value)


def test_a_server_list_may_have_ipv6_addresses() -> None:
    settings = read_settings("rabbitmq://ada:a,b@first,[::1]:5673, [::2]/shop", {})

    assert settings.servers == ("first:5672", "[::1]:5673", "[::2]:5672")
    assert (settings.username, settings.virtual_host) == ("ada", "shop")
