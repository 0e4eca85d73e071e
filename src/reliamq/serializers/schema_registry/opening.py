"""Opens the configured registry. The topics of an application share one client, with one cache."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING

from reliamq.runtime.sharing import Shared
from reliamq.serializers.schema_registry.contract import Registry
from reliamq.serializers.schema_registry.memory import MemoryRegistrySettings
from reliamq.settings import RegistrySettings, Settings
from reliamq.settings.registry import EXAMPLE_URL
from reliamq.spi import ConfigurationError, MissingExtra

if TYPE_CHECKING:
    from reliamq.serializers.schema_registry.client import RegistryClient

__all__ = ["open_registry"]


@asynccontextmanager
async def open_registry(settings: Settings) -> AsyncIterator[Registry]:
    """Connect to the registry, and check its URL and the credentials.

    Raises:
        ConfigurationError: No registry is configured, the URL is not that of a registry, the credentials are rejected,
            or TLS is misconfigured.
        RegistryUnavailable: The registry stayed unavailable for `start_deadline`.
    """
    if isinstance(settings.registry, MemoryRegistrySettings):
        yield settings.registry.registry
        return

    async with _clients.use(settings.registry) as client:
        await client.connect(settings.start_deadline.total_seconds())
        yield client


def _create_client(settings: RegistrySettings) -> RegistryClient:
    if settings.url is None:
        raise ConfigurationError(
            f'no schema registry is configured; write url = "{EXAMPLE_URL}" under [registry] in reliamq.toml, '
            "or set RELIAMQ_REGISTRY__URL"
        )

    try:
        from reliamq.serializers.schema_registry.client import RegistryClient
    except ModuleNotFoundError as error:
        raise MissingExtra("registry", error.name or "", "pip install 'reliamq[registry]'") from error
    return RegistryClient(settings)


_clients = Shared(lambda settings: aclosing(_create_client(settings)), key=id)
