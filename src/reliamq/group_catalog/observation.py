"""Asks a broker for its identity and its groups."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from reliamq.brokers.first_contact import require_checked
from reliamq.brokers.groups import Unavailable, list_groups
from reliamq.brokers.single import SingleBroker
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.inactivity import inactivity_timeout
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.settings import masked
from reliamq.spi import Backend, BrokerUnavailable, ConfigurationError, GroupListing, KnowsIdentity, ReliamqError

__all__ = ["BY_URL", "Observation", "identify", "is_same_broker", "observe"]

logger = logging.getLogger("reliamq.deployment")

IDENTITY_TIMEOUT_SECONDS = 5.0
BY_URL = "url:"
"""Starts the stand-in for the identity of a broker that does not reveal one to this user."""

_warnings = LogThrottle(3600.0)


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of a single broker.

    Attributes:
        backend: The broker.
        identity: Its identity.
        listings: The groups of each topic.
        is_assumed: Whether the identity is only the one that was last seen at this URL.
    """

    backend: Backend
    identity: str
    listings: Mapping[str, GroupListing]
    is_assumed: bool = False

    @property
    def url(self) -> str:
        return masked(self.backend.url)

    def has(self, topic: str, group: str) -> bool:
        return topic in self.listings and group in self.listings[topic].names

    def lacks(self, topic: str, group: str) -> bool:
        """Return whether the broker certainly does not have a group."""
        listing = self.listings.get(topic)
        if listing is None or self.is_assumed:
            return False
        return listing.incomplete_reason is None and group not in listing.names


async def identify(backend: Backend) -> str:
    """Return the identity of a single broker, or a stand-in. Raises BrokerUnavailable or TimeoutError."""
    if isinstance(backend, KnowsIdentity):
        try:
            async with inactivity_timeout(IDENTITY_TIMEOUT_SECONDS):
                await require_checked(backend)
                return await backend.read_identity()
        except ConfigurationError as error:
            _warn_of_unknown_identity(backend, error)

    return BY_URL + masked(backend.url)


def _warn_of_unknown_identity(backend: Backend, error: Exception) -> None:
    if _warnings.admit((backend.url, type(error).__name__)):
        logger.warning("cannot read the identity of %s, so its URL is used: %s", backend.url, summarize_error(error))


def is_same_broker(identity: str, urls: Sequence[str], current_identity: str, current_url: str) -> bool:
    """Return whether a remembered broker is, or may be, the current one. That includes one that was wiped since."""
    if identity == current_identity or current_url in urls:
        return True

    # Without both identities, another host name may lead to the same broker, but another product cannot
    lacks_identity = identity.startswith(BY_URL) or current_identity.startswith(BY_URL)
    return lacks_identity and _product_of(urls[-1]) == _product_of(current_url)


def _product_of(url: str) -> str:
    scheme = url.partition(":")[0].partition("+")[0]
    return "nat" if scheme == "tls" else scheme.removesuffix("s")


async def observe(backend: Backend, topics: Sequence[str]) -> Observation | None:
    """Return the state of a single broker, or None if it is unavailable."""
    listings = await list_groups(SingleBroker(backend), topics)
    if any(isinstance(listing, Unavailable) for listing in listings.values()):
        return None  # the publishers and the consumers report the outage

    try:
        await require_checked(backend)
    except BrokerUnavailable:
        return None  # as above

    try:
        # The identity comes last, because groups that a wipe has removed would otherwise look deleted on purpose
        identity = await identify(backend)
    except (ReliamqError, OSError) as error:
        _warn_of_unknown_identity(backend, error)
        identity = BY_URL + masked(backend.url)
    return Observation(backend, identity, listings)
