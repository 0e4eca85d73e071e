"""The user and password for a new connection to a node or to the management API."""

from __future__ import annotations

from dataclasses import dataclass, field

from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.spi import BrokerUnavailable
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["Login", "current_login"]


@dataclass(frozen=True, slots=True)
class Login:
    user: str
    password: str = field(repr=False)


async def current_login(settings: RabbitmqSettings) -> Login:
    """Return the fixed user and password, or the current ones from `password_file` or `credentials`.

    Raises:
        BrokerUnavailable: The credentials cannot be obtained now.
        ConfigurationError: Their source has never worked, and cannot work as it is configured.
    """
    source = settings.credential_source
    if source is None:
        if settings.username is None:
            return Login("guest", "guest")
        return Login(settings.username, settings.password.get_secret_value() if settings.password else "")

    try:
        credentials = await source.get()
        user = credentials.user or settings.username
        if user is None:
            raise source.failure(f"{source.name} returned no user; return one, write user@ or set 'username'")
    except CredentialsUnavailable as error:
        raise BrokerUnavailable(settings.url, str(error)) from error
    return Login(user, credentials.password)
