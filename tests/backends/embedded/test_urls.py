"""URLs and settings of the embedded broker."""

from __future__ import annotations

import gc
from collections.abc import Mapping
from importlib.metadata import entry_points
from pathlib import Path

import pluggy
import pytest

from reliamq.spi import ENTRY_POINT_GROUP, Backend, BackendHooks, ConfigurationError, Durability
from reliamq_embedded.backend import EmbeddedBackend
from reliamq_embedded.settings import locate

from .conftest import LEASE, declare, message, publish, receive, texts

pytestmark = pytest.mark.anyio


async def test_the_plugin_is_found_by_its_entry_point_and_creates_backends_without_io(tmp_path: Path) -> None:
    (entry,) = entry_points(group=ENTRY_POINT_GROUP, name="embedded")
    plugins = pluggy.PluginManager("reliamq")
    plugins.add_hookspecs(BackendHooks)
    plugins.register(entry.load())
    (schemes,) = plugins.hook.reliamq_schemes()
    assert set(schemes) == {"embedded", "memory"}
    backend = plugins.hook.reliamq_backend(url=f"embedded:///{tmp_path}/new.db", settings={})
    assert isinstance(backend, Backend)
    assert backend.capabilities == schemes["embedded"]
    assert backend.capabilities.durability is Durability.FSYNCED
    assert list(tmp_path.iterdir()) == []


async def test_three_slashes_are_relative_and_four_are_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert locate("embedded:///folder/my%20orders.db", {}).path == str(tmp_path / "folder/my orders.db")
    assert locate("embedded:////var/lib/orders.db", {}).path == "/var/lib/orders.db"
    assert locate("memory://", {}).path is None


@pytest.mark.parametrize(
    ("url", "settings", "named"),
    [
        ("embedded://orders.db", {}, r"embedded:///orders\.db"),
        ("embedded:///", {}, "file name is missing"),
        ("embedded:///folder/", {}, "file name is missing"),
        ("memory://name/path", {}, "memory://name"),
        ("embedded:///a.db?max_bytes=many", {}, "max_bytes"),
        ("embedded:///a.db?max_bytes=7", {}, "max_bytes"),
        ("embedded:///a.db?max_byte=7", {}, "max_byte"),
        ("embedded:///a.db", {"patience_seconds": -1}, "patience_seconds"),
    ],
)
async def test_the_error_for_an_invalid_url_names_the_problem(
    url: str, settings: Mapping[str, object], named: str
) -> None:
    with pytest.raises(ConfigurationError, match=named):
        EmbeddedBackend(url, settings)


async def test_the_url_overrides_the_settings() -> None:
    location = locate("embedded:///a.db?patience_seconds=2", {"patience_seconds": 9, "max_bytes": 5_000_000})
    assert (location.settings.patience_seconds, location.settings.max_bytes) == (2.0, 5_000_000)
    assert location.url == "embedded:///a.db"


async def test_memory_brokers_with_the_same_name_share_data_while_one_is_referenced() -> None:
    first, second, other = (EmbeddedBackend(url) for url in ("memory://one", "memory://one", "memory://two"))
    await declare(first)
    async with second.publisher() as publisher:
        await publish(publisher, message("m"))
    async with first.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer)) == ["m"]
    await declare(other)
    async with other.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer)) == []
    del first, second, publisher, consumer
    gc.collect()
    again = EmbeddedBackend("memory://one")
    await declare(again)
    async with again.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer)) == []


async def test_a_closed_file_leaves_no_log_behind(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    async with backend.publisher() as publisher:
        await publish(publisher, message("m"))
    assert {path.name for path in tmp_path.iterdir()} == {"broker.db", "broker.db-lock"}
