"""The entry with the environment of a broker or a lease server. No version expires an entry with this name."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from reliamq.runtime.environment import require_environment
from reliamq.spi import KeepsMetadata, MetadataEntry, NotSupported

__all__ = ["ServerMark", "mark_in"]

ENTRY = "environment"


def mark_in(entries: Mapping[str, MetadataEntry]) -> str | None:
    """Return the name of the environment in a server's metadata, or None."""
    return entries[ENTRY].value.decode(errors="replace") if ENTRY in entries else None


@dataclass(frozen=True, slots=True)
class ServerMark:
    """The mark of one server. Each method connects, and raises the errors of `reliamq.spi.Metadata`.

    Attributes:
        server: A backend or a lease server. Without metadata, it has no mark.
        label: Names it in messages.
    """

    server: object
    label: str

    async def read(self) -> str | None:
        """Return the name of the environment, or None. This creates nothing."""
        if not isinstance(self.server, KeepsMetadata):
            return None

        async with self.server.metadata() as metadata:
            return mark_in(await metadata.read())

    async def write(self, name: str) -> None:
        """Set the mark. Raises WrongEnvironment if the server has another one."""
        if not isinstance(self.server, KeepsMetadata):
            raise NotSupported(f"{self.label} cannot be marked, because its backend stores no metadata")

        async with self.server.metadata() as metadata:
            while (mark := mark_in(await metadata.read())) is None:
                await metadata.write(ENTRY, name.encode(), revision=0)
        require_environment(name, mark, self.label)

    async def remove(self) -> None:
        """Delete the mark."""
        if isinstance(self.server, KeepsMetadata):
            async with self.server.metadata() as metadata:
                await metadata.delete(ENTRY)
