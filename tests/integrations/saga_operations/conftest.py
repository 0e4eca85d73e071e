"""The shop on one database, and with tenants."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliamq import Reliamq, Settings, Tenant
from tests.integrations.saga_operations.shop import create_app
from tests.support import databases
from tests.support.tiers import full


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    urls = {"broker": f"embedded:///{tmp_path}/broker.db", "database": f"sqlite:///{tmp_path}/shop.db"}
    return Settings(**urls, relay={"poll": "20ms"}, outbox={"keep": "1d"})


@pytest.fixture(params=["sqlite", *full("psycopg"), databases.MYSQL, pytest.param("asyncpg", marks=pytest.mark.soak)])
def app(request: pytest.FixtureRequest, settings: Settings, tmp_path: Path) -> Reliamq:
    url = databases.database_url(request, request.param, tmp_path)
    return create_app(Settings(broker=settings.broker, database=url, relay=settings.relay, tables={"prefix": "mq_"}))


@pytest.fixture
def tenants(tmp_path: Path) -> list[Tenant]:
    return [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]


@pytest.fixture
def broken_tenant(tmp_path: Path) -> Tenant:
    return Tenant("east", database=f"sqlite:///{tmp_path}/no/such/folder.db")
