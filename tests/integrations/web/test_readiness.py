"""`readyz` of a web process depends only on its outbox."""

from pathlib import Path

import httpx
import pytest

from reliamq import Reliamq, Settings
from reliamq.asgi import Monitor
from tests.core.brokers.conftest import ProxiedRedis, remote as remote
from tests.integrations.web.shops import make_shop
from tests.integrations.web.test_broker_down import application, record_handled
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def probe(app: Reliamq, **options: bool) -> httpx.Response:
    transport = httpx.ASGITransport(Monitor(app, metrics=False, **options))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        return await client.get("/readyz")


@pytest.mark.server
@pytest.mark.parametrize("framework", ["fastapi", "litestar", "starlette"])
async def test_a_web_process_is_ready_while_its_relay_and_worker_wait(
    framework: str, remote: ProxiedRedis, tmp_path: Path
) -> None:
    shop = make_shop(framework, application(remote, tmp_path), worker="here")
    record_handled(shop)
    remote.proxy.refuse()

    async with shop.served():
        await eventually(lambda: shop.app.health().started)
        response = await probe(shop.app)
        assert response.status_code == 200
        assert "warning: the relay: it is starting, in the step 'brokers'" in response.text
        assert (await probe(shop.app, web=False)).status_code == 503

    assert (await probe(shop.app)).text == "the application is not open\n"


async def test_a_web_process_without_a_lifespan_is_ready_only_with_its_database(tmp_path: Path) -> None:
    database = tmp_path / "shop.db"
    app = Reliamq(Settings(broker="memory://", database=f"sqlite:///{database}"))

    database.mkdir()
    response = await probe(app, web=True)
    assert (response.status_code, response.text) == (503, "the outbox: its database does not answer\n")

    database.rmdir()
    assert (await probe(app, web=True)).text == "ok\n"
