"""The settings that all backends built on the kit share."""

from pydantic import Field

from reliamq.parts._partitions import partitions_alias
from reliamq.parts.settings import CheckedSettings, ShareCount


class LogSettings(CheckedSettings):
    """The partitioning of topics, and the timing of consumers.

    Attributes:
        shares: The number of partitions of a new topic, and so the maximum number of active workers in a group. The
            topic option `partitions` overrides it. The documented name of this setting is `partitions`; both
            spellings are accepted.
        member_timeout_seconds: The session timeout. After this time without a heartbeat, a worker's partitions are
            reassigned.
        trim_interval_seconds: How often workers delete the acknowledged messages that are older than the retention.
    """

    shares: ShareCount = 4
    member_timeout_seconds: float = Field(default=10.0, ge=1, le=3600)
    trim_interval_seconds: float = Field(default=30.0, gt=0, le=86_400)

    _accept_partitions = partitions_alias("shares")
