"""Topics convert between models and messages.

A topic can be created without an application, so modules that declare topics need not import the application.

`topic` declares a topic, and `codec` holds its serializer and transforms. `encoding` creates messages, and `reading`
converts them back. `json` has the default serializers, which build on `models`.
"""

from reliamq.topics.external import CloudEvents as CloudEvents, InBody as InBody, InHeader as InHeader, Plain as Plain
from reliamq.topics.topic import (
    DEFAULT_DEADLINE as DEFAULT_DEADLINE,
    DEFAULT_MAX_MESSAGE_BYTES as DEFAULT_MAX_MESSAGE_BYTES,
    DEFAULT_RETENTION as DEFAULT_RETENTION,
    Topic as Topic,
    Unknown as Unknown,
    new_message_id as new_message_id,
)
from reliamq.topics.versions import message as message, type_name as type_name
