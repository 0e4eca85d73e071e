"""Limits how often aiokafka repeats a warning or an error.

While a cluster is down, each of the client's connections logs every attempt, ten times a second.
"""

from __future__ import annotations

import logging

from reliamq.parts.repeated_log import limit_repeats

__all__ = ["client_logger", "limit_client_log"]

client_logger = logging.getLogger("aiokafka")
"""Also reports the failures of the connections that reliamq opens for aiokafka."""

LOGGERS = (
    "aiokafka",
    "aiokafka.cluster",
    "aiokafka.conn",
    "aiokafka.consumer.fetcher",
    "aiokafka.consumer.group_coordinator",
    "aiokafka.producer.sender",
)
"""A logger's filters do not apply to its children, so each is named."""
ASSIGNOR_LOGGER = "aiokafka.coordinator.assignors.sticky.sticky_assignor"


def _is_not_about_former_owner(record: logging.LogRecord) -> bool:
    """Drop a false alarm: a consumer that rejoins after a timeout names its former partitions, but has lost them."""
    is_false_alarm = "is assigned to multiple consumers" in str(record.msg)
    return not is_false_alarm or logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


def limit_client_log() -> None:
    """Install the limit on aiokafka's loggers. Calling this again has no effect."""
    limit_repeats(LOGGERS)
    logging.getLogger(ASSIGNOR_LOGGER).addFilter(_is_not_about_former_owner)
