"""A list of servers with the wrong separator is refused for that reason, on every networked broker."""

import pytest

from reliamq import ConfigurationError
from reliamq.backends import open_backend

SCHEMES = ["kafka", "nats", "postgresql", "rabbitmq", "redis+cluster", "redis+sentinel"]


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize(
    ("servers", "reason"),
    [
        ("b1:9092;b2:9092", "commas, not by semicolons"),
        ("user:hidden@b1;b2", "commas, not by semicolons"),
        ("user:hidden;password", "commas, not by semicolons"),
        ("b1:9092 b2:9092", "commas, not by spaces"),
        ("PLAINTEXT://b1:9092", "second scheme"),
    ],
)
def test_the_error_names_the_wrong_separator_and_shows_no_password(scheme: str, servers: str, reason: str) -> None:
    with pytest.raises(ConfigurationError, match=reason) as refused:
        open_backend(f"{scheme}://{servers}")

    assert "hidden" not in str(refused.value)


def test_a_repeated_scheme_is_named() -> None:
    with pytest.raises(ConfigurationError, match=r"second scheme.*write kafka://host1:9092,host2:9092"):
        open_backend("kafka://b1:9092,kafka://b2:9092")


def test_spaces_after_commas_and_semicolons_in_passwords_are_accepted() -> None:
    assert open_backend("kafka://user:a;b@b1:9092, b2").url == "kafka://b1:9092,b2:9092"
