"""The object store: a bucket or a directory.

Every failure is an outage, except that an object is certainly missing or has the wrong size.
"""

from __future__ import annotations

import asyncio
import logging
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from urllib.parse import unquote, urlsplit

from reliamq.claim_check.clients import Client, LocalStore, bucket_client, describe_failure, http_status
from reliamq.settings import ObjectStoreSettings
from reliamq.settings.object_store import URL_FORMS
from reliamq.spi import ConfigurationError, NotPermitted, StoreUnavailable

__all__ = ["Bucket", "Directory", "InvalidObject", "ObjectStore", "create_store", "open_store"]

logger = logging.getLogger("reliamq.claim_check")

CHECK_SECONDS = 5.0
EMPTY_PREFIX = "@check"
"""No topic has this name, so listing it is cheap."""


class InvalidObject(Exception):
    """An object is missing from a store that is available, or it is not the published body."""


class ObjectStore(ABC):
    """Reads and writes objects below one prefix. It may be used from any event loop.

    Attributes:
        url: Names the store in errors. It contains no secret.
    """

    def __init__(self, url: str, settings: ObjectStoreSettings) -> None:
        self.url = url
        self._settings = settings

    async def check(self) -> None:
        """Verify that the store exists.

        Raises:
            ConfigurationError: The bucket or the directory does not exist, or access is denied.
            StoreUnavailable: The store gave no such answer in time.
        """
        await self._call(self._check(), min(CHECK_SECONDS, self._settings.timeout.total_seconds()))

    async def put(self, name: str, body: bytes) -> None:
        """Store an object durably and atomically. Raises StoreUnavailable."""
        await self._call(self._write(name, body))

    async def get(self, name: str, size: int) -> bytes:
        """Return an object that has `size` bytes.

        Raises:
            InvalidObject: The object does not exist, or it has another size. Nothing was downloaded.
            StoreUnavailable: The store is unreachable, denies access, or has lost its bucket.
        """
        body = await self._call(self._read(name, size))
        if body is not None:
            return body

        # A missing bucket gives the same error. Read again afterwards, because the bucket may have just come back
        try:
            await self.check()
        except ConfigurationError as error:
            raise StoreUnavailable(self.url, str(error).removeprefix(f"{self.url}: ")) from error

        body = await self._call(self._read(name, size))
        if body is None:
            raise InvalidObject(f"object {self.url}/{name} does not exist: it has expired, or is in another store")
        return body

    async def _read(self, name: str, size: int) -> bytes | None:
        try:
            client = await self._client()
            response = await client.get_async(name)
        except FileNotFoundError:
            return None

        if (found := response.meta["size"]) != size:
            raise InvalidObject(f"object {self.url}/{name} has {found} bytes, but the published body had {size}")
        return (await response.bytes_async()).to_bytes()

    async def _call[T](self, operation: Awaitable[T], seconds: float | None = None) -> T:
        """Await an operation within a time limit, and translate its errors."""
        seconds = seconds or self._settings.timeout.total_seconds()
        try:
            async with asyncio.timeout(seconds):
                return await operation
        except InvalidObject, ConfigurationError:
            raise
        except TimeoutError:
            problem = f"the object store did not finish the request within {seconds:g} s"
        except Exception as error:  # obstore also raises built-in errors, and one of its own for a Rust panic
            problem = describe_failure(error, self._settings)

        raise StoreUnavailable(self.url, problem)  # not chained, because the original may quote a secret

    @abstractmethod
    async def _client(self) -> Client: ...

    @abstractmethod
    async def _check(self) -> None: ...

    @abstractmethod
    async def _write(self, name: str, body: bytes) -> None: ...


class Bucket(ObjectStore):
    """A prefix in a bucket of S3, Google Cloud Storage or Azure Blob Storage."""

    def __init__(self, url: str, settings: ObjectStoreSettings) -> None:
        super().__init__(url.rstrip("/"), settings)
        self._bucket = bucket_client(self.url, settings)

    async def _client(self) -> Client:
        return self._bucket

    async def _check(self) -> None:
        try:
            await self._bucket.list_with_delimiter_async(EMPTY_PREFIX)
        except Exception as error:
            if (problem := self._misconfiguration(error)) is None:
                raise
        else:
            return
        raise problem  # not chained, because the original may quote a secret

    def _misconfiguration(self, error: Exception) -> ConfigurationError | None:
        if "list request" not in str(error):  # the response of a token service says nothing about the bucket
            return None

        status = http_status(error)
        description = describe_failure(error, self._settings)
        if status == HTTPStatus.NOT_FOUND:
            advice = "create it, or correct object_store.url and the endpoint"
            return ConfigurationError(f"{self.url}: the bucket does not exist; {advice}. {description}")
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            return NotPermitted(self.url, "list the bucket", f"check the credentials, or grant it. {description}")
        if status == HTTPStatus.BAD_REQUEST or "redirect without LOCATION" in str(error):
            advice = "check the region, the endpoint and the credentials"
            return ConfigurationError(f"{self.url}: the object store refuses the request; {advice}. {description}")
        return None

    async def _write(self, name: str, body: bytes) -> None:
        # In one request, because an interrupted multipart upload leaves hidden parts that cost money
        await self._bucket.put_async(name, body, use_multipart=False)


class Directory(ObjectStore):
    """A directory on a local or a shared file system."""

    def __init__(self, url: str, settings: ObjectStoreSettings) -> None:
        path = unquote(urlsplit(url).path) if url.startswith("file://") else url
        self.path = Path(path).absolute()
        super().__init__(str(self.path), settings)

    async def _client(self) -> Client:
        # A new one each time, because it needs the directory, which may not have been mounted at startup
        return await asyncio.to_thread(LocalStore, self.path)

    async def _check(self) -> None:
        if not await asyncio.to_thread(self.path.is_dir):
            raise ConfigurationError(
                f"{self.url}: the directory of the object store does not exist; create it, or correct object_store.url"
            )

    async def _write(self, name: str, body: bytes) -> None:
        # Not with obstore, which does not flush files to disk, and would recreate a directory that is not mounted
        await asyncio.to_thread(self._write_file, name, body)

    def _write_file(self, name: str, body: bytes) -> None:
        *folder_names, file_name = name.split("/")
        folders = [self.path]
        for folder_name in folder_names:
            folders.append(folders[-1] / folder_name)
            folders[-1].mkdir(exist_ok=True)

        unfinished = folders[-1] / f"{uuid.uuid4().hex}.partial"
        try:
            with unfinished.open("xb") as file:
                file.write(body)
                file.flush()
                os.fsync(file.fileno())
            unfinished.replace(folders[-1] / file_name)
        finally:
            unfinished.unlink(missing_ok=True)

        for folder in reversed(folders):
            _flush_directory(folder)


def _flush_directory(path: Path) -> None:
    if os.name == "nt":  # Windows cannot open a directory
        return

    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def create_store(settings: ObjectStoreSettings) -> ObjectStore:
    """Return the store that `settings.url` names, without I/O. Raises ConfigurationError if a setting is invalid."""
    url = settings.url
    if url is None:
        raise ConfigurationError(
            "a topic has a claim check, but no object store is configured; set object_store.url or "
            f"RELIAMQ_OBJECT_STORE__URL to {URL_FORMS}"
        )

    is_directory = "://" not in url or url.startswith("file://")
    return Directory(url, settings) if is_directory else Bucket(url, settings)


_open_stores: dict[int, ObjectStore] = {}
"""By the identity of their settings, so that the topics of an application share a client and one startup check."""


@asynccontextmanager
async def open_store(settings: ObjectStoreSettings) -> AsyncIterator[ObjectStore]:
    """Check the store and yield it. If it is unavailable, log a warning, because the application can work without it.

    Raises:
        ConfigurationError: A setting is missing or invalid, the bucket does not exist, or access is denied.
    """
    if (shared := _open_stores.get(id(settings))) is not None:
        yield shared
        return

    store = create_store(settings)
    try:
        await store.check()
    except StoreUnavailable as error:
        logger.warning("the object store is unavailable, so messages with large bodies will wait: %s", error)

    _open_stores[id(settings)] = store
    try:
        yield store
    finally:
        _open_stores.pop(id(settings), None)
