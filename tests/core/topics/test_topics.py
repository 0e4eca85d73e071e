"""Validation when a topic is declared, and when a model becomes a message."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from reliamq import ConfigurationError, Durability, GroupSpec, InvalidMessage, Topic


class Order(BaseModel):
    number: int
    account: str = "ada"


# --- declaration ------------------------------------------------------------------------------------------------------

INVALID_NAMES = [3, None, b"orders", "", "a b", "a/b", "a@b", "a\nb", "\udcff", "x" * 151]


@pytest.mark.parametrize("name", INVALID_NAMES)
def test_an_invalid_topic_or_group_name_is_refused(name: Any) -> None:
    with pytest.raises(ConfigurationError, match="topic name must be 1 to 150 printable characters"):
        Topic(name, Order)
    with pytest.raises(ConfigurationError, match=r"^group name must be 1 to 150 printable characters"):
        GroupSpec(name)
    with pytest.raises(ConfigurationError, match="topic 'orders': group name must be 1 to 150"):
        Topic("orders", Order, groups=[name])


def test_names_may_be_as_long_as_the_columns_that_hold_them() -> None:
    name = "ü.-:" + "x" * 146

    assert Topic(name, Order, groups=[name]).spec(durability=Durability.FSYNCED).groups == (GroupSpec(name),)


@pytest.mark.parametrize(
    ("groups", "error"),
    [
        ("accounting", r"groups must be a list of names, such as \['accounting'\], not str 'accounting'"),
        (3, "groups must be a list, not int 3"),
        (["a", "b", "a"], "groups must be a list without duplicates"),
        ([GroupSpec("a", "latest"), "a"], "groups must be a list without duplicates"),
    ],
)
def test_groups_must_be_a_list_of_unique_names(groups: Any, error: str) -> None:
    with pytest.raises(ConfigurationError, match=f"topic 'orders': {error}"):
        Topic("orders", Order, groups=groups)


def test_an_invalid_start_position_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"group 'a': start must be .*, not str 'lattest'"):
        GroupSpec("a", start="lattest")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"retention": 5}, r"retention must be a timedelta, not int 5; write timedelta\(seconds=5\)"),
        ({"retention": timedelta(-1)}, "retention must not be negative"),
        ({"durability": "eternal"}, "durability must be one of development, fsynced, replicated, not str 'eternal'"),
        ({"durability": 1}, "durability must be one of development, fsynced, replicated, not int 1"),
        ({"key": "account"}, "key must be a plain function of the model, .*, not str 'account'"),
        ({"max_message_bytes": -1}, "max_message_bytes must be at least 1, not int -1"),
        ({"max_message_bytes": "1"}, "max_message_bytes must be a whole number, not str '1'"),
        ({"max_message_bytes": True}, "max_message_bytes must be a whole number, not bool True"),
        ({"source": ""}, "source must be 1 to 255 printable characters"),
    ],
)
def test_an_invalid_parameter_is_named_with_its_requirement(arguments: dict[str, Any], error: str) -> None:
    with pytest.raises(ConfigurationError, match=f"topic 'orders': {error}"):
        Topic("orders", Order, **arguments)


def test_an_async_key_function_is_refused() -> None:
    async def key(order: Order) -> str:
        return order.account

    with pytest.raises(ConfigurationError, match="key must be a plain function"):
        Topic("orders", Order, key=key)  # type: ignore[arg-type]


def test_a_durability_can_be_a_string() -> None:
    assert Topic("orders", Order, durability="fsynced").durability is Durability.FSYNCED


@pytest.mark.parametrize("name", ["", "a\nb", 3, "x" * 256])
def test_a_message_type_that_could_not_be_stored_is_refused(name: Any) -> None:
    model = type("Odd", (Order,), {"__message_type__": name})

    with pytest.raises(ConfigurationError, match="Odd: __message_type__ must be 1 to 255 printable characters"):
        Topic("orders", model)


# --- undecodable models -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("order", "error"),
    [
        (Order.model_construct(number="three"), "field 'number': Input should be a valid integer"),  # type: ignore[arg-type]
        (Order.model_construct(account="bob"), "field 'number': Field required"),
        (Order(number=1).model_copy(update={"account": None}), "field 'account': Input should be a valid string"),
        (Order(number=1).model_copy(update={"account": "\udcff"}), "it is not a valid Order"),
    ],
)
def test_a_model_that_the_topic_could_not_decode_is_not_written(order: Order, error: str) -> None:
    topic = Topic("orders", Order)
    for _ in range(2):
        with pytest.raises(InvalidMessage, match=error):
            topic.message(order)
        topic.message(Order(number=1))  # the cached checks of a valid model must not admit an invalid one


class Padded(BaseModel):
    number: Annotated[int, AfterValidator(str)]


def test_a_value_of_another_type_than_declared_is_written_where_the_topic_can_decode_it() -> None:
    topic = Topic("padded", Padded)

    assert topic.decode(topic.message(Padded(number=7))) == Padded(number=7)


class Aliased(BaseModel):
    number: int = Field(alias="orderNumber")


class SerializationAlias(BaseModel):
    number: int = Field(serialization_alias="orderNumber")


class ByName(BaseModel):
    model_config = ConfigDict(populate_by_name=True)
    number: int = Field(validation_alias="order-number")


@pytest.mark.parametrize(
    ("model", "body"),
    [
        (Aliased(orderNumber=1), b'{"orderNumber":1}'),
        (SerializationAlias(number=1), b'{"number":1}'),
        (ByName(number=1), b'{"number":1}'),
    ],
)
def test_a_field_is_written_under_a_name_under_which_it_is_read(model: BaseModel, body: bytes) -> None:
    topic = Topic("aliased", type(model))
    message = topic.message(model)

    assert message.body == body
    assert topic.decode(message) == model


# --- id, key, headers -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("id", [3, "", "a\n", "a\x00b", "x" * 201, "x" * 100_000, b"a"])
def test_an_invalid_id_is_refused(id: Any) -> None:
    with pytest.raises(InvalidMessage, match="its id must be 1 to 200 printable characters") as caught:
        Topic("orders", Order).message(Order(number=1), id=id)
    assert len(str(caught.value)) < 400


def test_an_id_of_the_maximum_length_is_accepted() -> None:
    assert Topic("orders", Order).message(Order(number=1), id="ü" * 200).id == "ü" * 200


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        (["a"], r"headers must be a mapping, not list \['a'\]"),
        ({"a": 1}, "header 'a' must be text, not int 1"),
        ({1: "a"}, "header 1 must be text, not int 1"),
        ({"a": "\udcff"}, "header 'a' must be text, not str"),
        ({"\udcff": "a"}, "must be text, not str"),
    ],
)
def test_header_names_and_values_must_be_text(headers: Any, error: str) -> None:
    with pytest.raises(InvalidMessage, match=error):
        Topic("orders", Order).message(Order(number=1), headers=headers)


@pytest.mark.parametrize(
    ("key", "error"),
    [
        (lambda order: True, "key must be text, bytes, an integer or a UUID, not bool True"),
        (lambda order: "\udcff", "key cannot be encoded as UTF-8"),
        (lambda order: order.colour, "the topic's key function failed: AttributeError: .*colour"),
        (lambda: "no parameter", "the topic's key function failed: TypeError"),
    ],
)
def test_an_invalid_key_is_refused(key: Callable[..., Any], error: str) -> None:
    with pytest.raises(InvalidMessage, match=error):
        Topic("orders", Order, key=key).message(Order(number=1))


def test_a_model_may_have_a_forward_reference_when_its_topic_is_declared() -> None:
    class Basket(BaseModel):
        lines: list[Line]

    topic = Topic("baskets", Basket)

    class Line(BaseModel):
        article: int

    message = topic.message(Basket(lines=[Line(article=1)]))
    assert topic.decode(message) == Basket(lines=[Line(article=1)])
