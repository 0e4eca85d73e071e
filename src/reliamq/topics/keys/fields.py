"""Reads from its source code which fields a key function uses.

The function is never called, because it may block, or need what only a publisher has. Only `attrgetter` and functions
that consist of one expression are understood.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import linecache
import logging
from collections.abc import Mapping
from functools import lru_cache
from operator import attrgetter
from types import FunctionType
from typing import Any, NamedTuple

from pydantic import BaseModel

__all__ = ["KeyFields", "read_key_fields", "wire_names"]

logger = logging.getLogger("reliamq")


class KeyFields(NamedTuple):
    """What is known about a key function. The defaults mean that nothing is.

    Attributes:
        attributes: The top-level fields that it reads.
        only_attribute: The field whose value is the key.
        is_never_empty: Whether every message gets a key.
    """

    attributes: frozenset[str] = frozenset()
    only_attribute: str | None = None
    is_never_empty: bool = False


def read_key_fields(key: object, model: type[Any]) -> KeyFields:
    """Describe a topic's key function for one of its models."""
    fields = KeyFields()
    if isinstance(key, attrgetter):
        attribute, _, rest = key.__reduce__()[1][0].partition(".")
        fields = KeyFields(frozenset([attribute]), None if rest else attribute)
    elif isinstance(key, FunctionType) and inspect.unwrap(key) is key:
        fields = _read_function(key)

    return fields if fields.attributes <= wire_names(model).keys() else KeyFields()  # a property may read any field


def wire_names(model: type[Any]) -> Mapping[str, str]:
    """Return the name in a body of each field, by attribute. It is empty for the classes of other serializers."""
    if issubclass(model, BaseModel):
        return {name: field.serialization_alias or name for name, field in model.model_fields.items()}
    if dataclasses.is_dataclass(model):
        return {field.name: field.name for field in dataclasses.fields(model)}
    if hasattr(model, "__struct_fields__"):
        return dict(zip(model.__struct_fields__, model.__struct_encode_fields__, strict=True))
    return {}


@lru_cache(maxsize=1024)
def _read_function(function: FunctionType) -> KeyFields:
    try:
        _, line = inspect.getsourcelines(function)
        functions = _read_module("".join(linecache.getlines(inspect.getfile(function))))
    except Exception as error:  # the source may be missing, or may have changed since the import
        logger.debug("cannot read the source of key function %s: %r", function.__qualname__, error)
        return KeyFields()
    return functions.get((function.__name__, line), KeyFields())


@lru_cache(maxsize=8)
def _read_module(source: str) -> Mapping[tuple[str, int], KeyFields]:
    """Describe the functions of a module, by name and line. Two lambdas in one line cannot be told apart."""
    functions: dict[tuple[str, int], KeyFields] = {}
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Lambda(body=result):
                place = ("<lambda>", node.lineno)
                functions[place] = KeyFields() if place in functions else _read_expression(node.args, result)
            case ast.FunctionDef(body=[ast.Return(returned)] | [ast.Expr(ast.Constant()), ast.Return(returned)]):
                functions[node.name, node.lineno] = _read_expression(node.args, returned)
    return functions


def _read_expression(arguments: ast.arguments, result: ast.expr | None) -> KeyFields:
    parameters = [*arguments.posonlyargs, *arguments.args]
    if result is None or not parameters:
        return KeyFields()

    uses = [node for node in ast.walk(result) if isinstance(node, ast.Name) and node.id == parameters[0].arg]
    reads = [node for node in ast.walk(result) if isinstance(node, ast.Attribute) and node.value in uses]
    if len(reads) < len(uses):  # the whole message is passed on
        return KeyFields()

    attributes = frozenset(read.attr for read in reads)
    match result:
        case ast.Attribute() as read if read in reads:
            return KeyFields(attributes, read.attr)
        case ast.Call(ast.Name("str"), [ast.Attribute() as read], []) if read in reads:
            return KeyFields(attributes, read.attr)
        case ast.JoinedStr(parts):
            return KeyFields(attributes, is_never_empty=any(isinstance(part, ast.Constant) for part in parts))
    return KeyFields(attributes)
