"""The settings that every backend on the kit has."""

from pydantic import Field

from reliamq.parts._partitions import partitions_alias
from reliamq.parts.settings import CheckedSettings, ShareCount


class LogSettings(CheckedSettings):
    """How a topic is divided, and how its members work.

    shares: how many workers of a group can work at once on a new topic.  A topic keeps the number that it began with.
        The documented name of this setting is `partitions`; both spellings are accepted.
    member_timeout_seconds: after this time without a sign of life, a worker's shares go to the others.
    trim_interval_seconds: how often workers remove the messages that are finished and older than the retention.
    """

    shares: ShareCount = 4
    member_timeout_seconds: float = Field(default=10.0, ge=1, le=3600)
    trim_interval_seconds: float = Field(default=30.0, gt=0, le=86_400)

    _accept_partitions = partitions_alias("shares")
