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
COORDINATOR_LOGGER = "aiokafka.consumer.group_coordinator"
REBALANCE_NOTICE = "Heartbeat failed for group %s because it is rebalancing"


def _is_not_rebalance_notice(record: logging.LogRecord) -> bool:
    """Drop a false alarm: this reply to a heartbeat is how Kafka announces every rebalance."""
    return record.msg != REBALANCE_NOTICE or logging.getLogger(record.name).isEnabledFor(logging.DEBUG)


def limit_client_log() -> None:
    """Install the limit on aiokafka's loggers. Calling this again has no effect."""
    logging.getLogger(COORDINATOR_LOGGER).addFilter(_is_not_rebalance_notice)
    limit_repeats(LOGGERS)
