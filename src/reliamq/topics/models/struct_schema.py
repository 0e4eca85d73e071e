"""Describes the JSON of a msgspec struct as a pydantic core schema. Importing this module imports msgspec.

The schema validates nothing. It lets AsyncAPI, `InBody` and the warnings about renamed fields treat a struct as they
treat a pydantic model. Its nodes may have this metadata:

- `reliamq_class`: true for an object that becomes an instance of the node's `cls`.
- `reliamq_attribute`: the name of a field in Python.
- `reliamq_keywords`: additional JSON Schema keywords.
"""

from __future__ import annotations

from typing import Any, cast, get_origin

import msgspec
from msgspec import inspect as info
from pydantic_core import CoreSchema, core_schema

__all__ = ["describe_struct"]

CORE_TYPES: dict[type, str] = {
    info.AnyType: "any",
    info.RawType: "any",
    info.NoneType: "none",
    info.BoolType: "bool",
    info.IntType: "int",
    info.FloatType: "float",
    info.StrType: "str",
    info.DecimalType: "decimal",
    info.UUIDType: "uuid",
    info.DateTimeType: "datetime",
    info.DateType: "date",
    info.TimeType: "time",
    info.TimeDeltaType: "timedelta",
    info.ListType: "list",
    info.VarTupleType: "list",
    info.SetType: "set",
    info.FrozenSetType: "frozenset",
    info.DictType: "dict",
}
CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length", "pattern")
CHILDREN = {"item_type": "items_schema", "key_type": "keys_schema", "value_type": "values_schema"}
AMBIGUOUS_BYTES = (
    "holds bytes, which msgspec writes as Base64 and pydantic as text, so each would misread the other; if every "
    'service uses Base64, declare it as Annotated[bytes, msgspec.Meta(extra_json_schema={"contentEncoding": "base64"})]'
)
Binary = info.BytesType | info.ByteArrayType | info.MemoryViewType
Record = info.StructType | info.DataclassType | info.TypedDictType | info.NamedTupleType


def describe_struct(model: type) -> CoreSchema:
    """Return the schema of a struct. Raises TypeError if the type of a field is not supported."""
    builder = _SchemaBuilder()
    root = builder.describe(info.type_info(model), "")
    return core_schema.definitions_schema(root, list(builder.definitions.values()))


class _SchemaBuilder:
    def __init__(self) -> None:
        self.definitions: dict[str, CoreSchema] = {}

    def describe(self, node: info.Type, field: str) -> CoreSchema:
        schema: CoreSchema
        if isinstance(node, info.Metadata):
            schema = self._annotated(node, field)
        elif isinstance(node, Record):
            schema = self._reference(node)
        elif isinstance(node, info.UnionType):
            schema = core_schema.union_schema([self.describe(member, field) for member in node.types])
        elif isinstance(node, info.TupleType):
            schema = core_schema.tuple_schema([self.describe(item, field) for item in node.item_types])
        elif isinstance(node, info.LiteralType):
            schema = core_schema.literal_schema(list(node.values))
        elif isinstance(node, info.EnumType):
            schema = core_schema.enum_schema(node.cls, list(node.cls))
        else:
            schema = self._builtin(node, field)
        return schema

    def _builtin(self, node: info.Type, field: str) -> CoreSchema:
        if isinstance(node, Binary):
            raise TypeError(f"field '{field}' {AMBIGUOUS_BYTES}")

        cls = getattr(node, "cls", type(node))
        kind = "any" if cls is object else CORE_TYPES.get(type(node))
        if kind is None:
            raise TypeError(f"field '{field}' holds a {cls.__name__}, which msgspec cannot read from JSON")

        schema = {name: value for name in CONSTRAINTS if (value := getattr(node, name, None)) is not None}
        for attribute, key in CHILDREN.items():
            if hasattr(node, attribute):
                schema[key] = self.describe(getattr(node, attribute), field)
        return cast(CoreSchema, {"type": kind, **schema})

    def _annotated(self, node: info.Metadata, field: str) -> CoreSchema:
        keywords = node.extra_json_schema or {}
        if isinstance(node.type, Binary) and keywords.get("contentEncoding") == "base64":
            return core_schema.str_schema(metadata={"reliamq_keywords": {"format": "base64", **keywords}})
        return cast(CoreSchema, {**self.describe(node.type, field), "metadata": {"reliamq_keywords": keywords}})

    def _reference(self, node: Record) -> CoreSchema:
        # It differs from pydantic's reference, because msgspec may write the same dataclass in another way
        ref = f"{node.cls.__module__}.{node.cls.__qualname__}:msgspec-{id(node.cls)}"
        if ref not in self.definitions:
            self.definitions[ref] = core_schema.any_schema()  # ends the recursion for a class that contains itself
            self.definitions[ref] = self._record(node, ref)
        return core_schema.definition_reference_schema(ref)

    def _record(self, node: Record, ref: str) -> CoreSchema:
        cls: Any = get_origin(node.cls) or node.cls
        is_struct = isinstance(node, info.StructType)
        writes_defaults = not (is_struct and cls.__struct_config__.omit_defaults)

        fields = {field.encode_name: self._field(field, writes_defaults) for field in node.fields}
        if isinstance(node, info.StructType) and node.tag_field is not None:
            fields = {node.tag_field: core_schema.typed_dict_field(core_schema.literal_schema([node.tag])), **fields}

        if isinstance(node, info.NamedTupleType) or getattr(node, "array_like", False):
            required = sum(field.get("required", True) for field in fields.values())
            items = [field["schema"] for field in fields.values()]
            return core_schema.tuple_schema(items, min_length=required, ref=ref)

        extra: core_schema.ExtraBehavior = "forbid" if getattr(node, "forbid_unknown_fields", False) else "ignore"
        metadata = {"reliamq_class": True}
        return core_schema.typed_dict_schema(fields, cls=cls, extra_behavior=extra, ref=ref, metadata=metadata)

    def _field(self, field: info.Field, writes_defaults: bool) -> core_schema.TypedDictField:
        schema = self.describe(field.type, field.name)
        if writes_defaults and field.default is not msgspec.NODEFAULT:
            schema = core_schema.with_default_schema(schema, default=msgspec.to_builtins(field.default))
        return core_schema.typed_dict_field(schema, required=field.required, metadata={"reliamq_attribute": field.name})
