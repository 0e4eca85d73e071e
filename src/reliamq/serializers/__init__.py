"""Formats for message bodies other than JSON: `app.topic("orders", Order, serializer=Avro(schema))`.

Importing this package imports neither fastavro nor protobuf.
"""

from reliamq.serializers.builtin import Avro, JsonSchema, Protobuf, Raw
from reliamq.serializers.subjects import schema_to_register as schema_to_register, subjects_of as subjects_of
from reliamq.topics.serializer import Serializer

__all__ = ["Avro", "JsonSchema", "Protobuf", "Raw", "Serializer"]
