"""Reads the messages and fields of a `.proto` file. Registries return source text, which protobuf cannot parse."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

__all__ = ["TYPE_NAMES", "parse_source"]

MAX_DEPTH = 100
TYPE_NAMES = {number: name.removeprefix("TYPE_").lower() for name, number in FieldDescriptorProto.Type.items()}
SCALARS = {name: number for number, name in TYPE_NAMES.items() if name not in ("message", "enum", "group")}

# An unterminated comment or string matches too, so that no text is scanned twice
TOKEN = re.compile(r"""//[^\n]*|/\*.*?(?:\*/|\Z)|"(?:\\.|[^"\\])*+"?|'(?:\\.|[^'\\])*+'?|\w+|\S""", re.DOTALL)
CLOSERS = {"{": "}", "[": "]"}


class _Statement(NamedTuple):
    """The tokens up to a semicolon or a block, without options in brackets, and the statements of that block."""

    tokens: list[str]
    block: list[_Statement]


def parse_source(text: str, *, implicit_types: bool = True) -> FileDescriptorProto:
    """Return the package, the messages, their fields and the names of the enums. Type names are not resolved.

    Args:
        text: The source of a file that the registry has validated.
        implicit_types: Whether to add a nested message for each map and group, as `protoc` does.

    Raises:
        ValueError: The text is malformed.
    """
    tokens = (token for token in TOKEN.findall(text.removeprefix("\ufeff")) if not token.startswith(("//", "/*")))
    file = FileDescriptorProto()

    for statement in _read_block(tokens, "", 0):
        match statement.tokens:
            case ["package", *parts]:
                file.package = "".join(parts)
            case ["enum", name] | ["export" | "local", "enum", name]:
                file.enum_type.add(name=name)
            case ["message", name] | ["export" | "local", "message", name]:
                _add_members(file.message_type.add(name=name), statement.block, implicit_types)
    return file


def _read_block(tokens: Iterator[str], closer: str, depth: int) -> list[_Statement]:
    if depth > MAX_DEPTH:
        raise ValueError(f"it is nested more than {MAX_DEPTH} deep")

    statements: list[_Statement] = []
    pending: list[str] = []
    for token in tokens:
        if token == closer:
            return statements

        block = _read_block(tokens, CLOSERS[token], depth + 1) if token in CLOSERS else []
        if token in (";", "{"):
            statements.append(_Statement(pending, block))
            pending = []
        elif token not in CLOSERS:
            pending.append(token)

    if closer or pending:
        raise ValueError("it ends in the middle of a definition")
    return statements


def _add_members(message: DescriptorProto, statements: list[_Statement], implicit_types: bool) -> None:
    for tokens, block in statements:
        is_repeated = tokens[:1] == ["repeated"]
        has_label = is_repeated or tokens[:1] in (["optional"], ["required"])

        match tokens[1:] if has_label else tokens:
            case ["option", *_]:
                if tokens == ["option", "map_entry", "=", "true"]:
                    message.options.map_entry = True
            case ["enum", name] | ["export" | "local", "enum", name]:
                message.enum_type.add(name=name)
            case ["message", name] | ["export" | "local", "message", name]:
                _add_members(message.nested_type.add(name=name), block, implicit_types)
            case ["oneof", _]:
                _add_members(message, block, implicit_types)
            case ["group", name, "=", number]:
                _add_field(message, name, name.lower(), number, is_repeated=is_repeated)
                if implicit_types:
                    _add_members(message.nested_type.add(name=name), block, implicit_types)
            case ["map", "<", key, ",", *value, ">", name, "=", number]:
                entry = _map_entry(name, key, "".join(value))
                _add_field(message, entry.name, name, number, is_repeated=True)
                if implicit_types:
                    message.nested_type.append(entry)
            case [*type_name, name, "=", number]:
                _add_field(message, "".join(type_name), name, number, is_repeated=is_repeated)


def _map_entry(field: str, key_type: str, value_type: str) -> DescriptorProto:
    entry = DescriptorProto(name="".join(word[:1].upper() + word[1:] for word in field.split("_")) + "Entry")
    entry.options.map_entry = True
    _add_field(entry, key_type, "key", "1")
    _add_field(entry, value_type, "value", "2")
    return entry


def _add_field(message: DescriptorProto, type_name: str, name: str, number: str, *, is_repeated: bool = False) -> None:
    is_octal = number.startswith("0") and number.isdigit()
    field: Any = message.field.add(name=name, number=int(number, 8 if is_octal else 0))
    if is_repeated:
        field.label = FieldDescriptorProto.LABEL_REPEATED

    if type_name in SCALARS:
        field.type = SCALARS[type_name]
    else:
        field.type_name = type_name
