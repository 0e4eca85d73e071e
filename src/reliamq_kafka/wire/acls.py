"""Two requests that aiokafka lacks, for a user's authorized operations (KIP-430) and for topic ids (KIP-516).

ACLs are checked up front, so that all missing ones can be reported together. The id reveals whether a topic was
deleted and recreated. If a broker is too old for a request (for topics, before Kafka 2.8), the user is assumed to be
authorized for everything.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from typing import Any

from aiokafka.errors import InvalidTopicError, TopicAuthorizationFailedError, UnknownTopicOrPartitionError
from aiokafka.protocol.admin import DescribeGroupsRequest_v3, DescribeGroupsResponse_v3
from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import Boolean, CompactArray, CompactString, Int16, Int32, Int64, Schema, UnsignedVarInt32

from reliamq_kafka.wire.flexible import FlexibleHeaders, NoTags

__all__ = [
    "ALL_OPERATIONS",
    "GroupAccessRequest",
    "Operations",
    "TopicAccess",
    "TopicAccessRequest",
    "parse_operations",
    "parse_topic_access",
]

Operations = frozenset[str]
BITS = {"Read": 3, "Write": 4, "Create": 5, "Delete": 6, "Describe": 8, "DescribeConfigs": 10}
"""The operations that reliamq needs, with their numbers in Kafka's protocol."""
ALL_OPERATIONS = frozenset(BITS)
OPERATIONS_OMITTED = -(2**31)
MISSING = (UnknownTopicOrPartitionError.errno, InvalidTopicError.errno, TopicAuthorizationFailedError.errno)
TEXT = CompactString("utf-8")


@dataclass(frozen=True, slots=True)
class TopicAccess:
    """Whether a topic is visible to this user, and which operations the user is authorized for."""

    exists: bool
    id: str  # changes if the topic is deleted and recreated; empty if the broker has no topic ids
    allowed: Operations
    partitions: int = 0


def parse_operations(bits: int) -> Operations:
    """Decode a bit field of authorized operations. If the broker omitted it, return all operations."""
    return (
        ALL_OPERATIONS
        if bits == OPERATIONS_OMITTED
        else frozenset(name for name, bit in BITS.items() if bits >> bit & 1)
    )


def _fields(**fields: Any) -> list[tuple[str, Any]]:
    return [*fields.items(), ("tags", NoTags)]


class _PartitionCount:
    """Skips the partitions of a topic, and returns their number. Decoding them would dominate an idle process."""

    @classmethod
    def decode(cls, data: BytesIO) -> int:
        count: int = UnsignedVarInt32.decode(data) - 1
        for _ in range(count):
            data.read(14)  # the error code, the number, the leader and its epoch
            for _brokers in ("replicas", "in sync", "offline"):
                data.read(4 * max(0, UnsignedVarInt32.decode(data) - 1))
            NoTags.decode(data)
        return max(0, count)

    @classmethod
    def repr(cls, count: int) -> str:
        return str(count)


_BROKERS = CompactArray(*_fields(id=Int32, host=TEXT, port=Int32, rack=TEXT))
_TOPICS = CompactArray(
    *_fields(
        error=Int16, name=TEXT, id=Int64, id_low=Int64, internal=Boolean, partitions=_PartitionCount, operations=Int32
    )
)


class _MetadataResponseV10(Response):  # type: ignore[misc]  # the client has no types
    API_KEY = 3
    API_VERSION = 10
    SCHEMA = Schema(
        *_fields(throttle=Int32, brokers=_BROKERS, cluster=TEXT, controller=Int32, topics=_TOPICS, operations=Int32)
    )


class _MetadataRequestV10(FlexibleHeaders, RequestStruct):  # type: ignore[misc]  # as above
    API_KEY = 3
    API_VERSION = 10
    RESPONSE_TYPE = _MetadataResponseV10
    SCHEMA = Schema(
        *_fields(
            topics=CompactArray(*_fields(id=Int64, id_low=Int64, name=TEXT)),
            make_topics=Boolean,
            with_cluster_operations=Boolean,
            with_topic_operations=Boolean,
        )
    )


class TopicAccessRequest(Request[_MetadataRequestV10]):  # type: ignore[misc]  # as above
    """A Metadata request for topic ids, and for the authorized operations on the topics and the cluster."""

    API_KEY = 3

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names

    def build(self, request_struct_class: type[_MetadataRequestV10]) -> _MetadataRequestV10:
        """Build the request in the version that the client has chosen."""
        return request_struct_class([(0, 0, name, None) for name in self._names], False, True, True, None)


def parse_topic_access(response: _MetadataResponseV10) -> tuple[Mapping[str, TopicAccess], Operations]:
    """Return the access to each topic in a response, by name, and the authorized operations on the cluster."""
    fields = response.to_object()
    topics: dict[str, TopicAccess] = {}
    for topic in fields["topics"]:
        hidden = topic["error"] == TopicAuthorizationFailedError.errno
        allowed = Operations() if hidden else parse_operations(topic["operations"])
        topic_id = f"{topic['id'] % 2**64:016x}{topic['id_low'] % 2**64:016x}"
        topics[topic["name"]] = TopicAccess(topic["error"] not in MISSING, topic_id, allowed, topic["partitions"])
    return topics, parse_operations(fields["operations"])


class _DescribeGroupsRequestV3(DescribeGroupsRequest_v3):  # type: ignore[misc]  # as above
    RESPONSE_TYPE = DescribeGroupsResponse_v3  # aiokafka's class expects the response of an older version


class GroupAccessRequest(Request[_DescribeGroupsRequestV3]):  # type: ignore[misc]  # as above
    """A DescribeGroups request that includes the authorized operations."""

    API_KEY = 15

    def __init__(self, groups: Sequence[str]) -> None:
        self._groups = list(groups)

    def build(self, request_struct_class: type[_DescribeGroupsRequestV3]) -> _DescribeGroupsRequestV3:
        """Build the request in the version that the client has chosen."""
        return request_struct_class(self._groups, True)
