"""RabbitMQ reports a queue that is too slow to answer as empty."""

import json
import re

import pytest

from tests.backends.rabbitmq.test_acknowledgements import suspended_queue
from tests.core.history.reconciling import Service
from tests.integrations.cli.grouping import reliamq
from tests.integrations.ui.conftest import operator_client, poll_page
from tests.support.brokers import on_rabbitmq

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]


async def test_the_lag_of_a_slow_queue_is_unknown(rabbitmq, tmp_path) -> None:
    shop = Service(tmp_path, broker=on_rabbitmq(rabbitmq).url_with(partitions=1), durability="development").handle("g")
    await shop.send(["1", "2", "3"])

    with suspended_queue(rabbitmq, "orders"):
        async with operator_client(shop.app) as client:
            overview = await poll_page(client, "/", lambda page: page["groups"][0]["status"])
            assert overview["now"]["unfinished"] is None
            for path in ("/", "/topics"):
                page = await client.get(path, headers={"accept": "text/html"})
                assert re.findall(r'data-label="Lag">(.*?)<', page.text) == ["?"]

        assert re.search(r"orders +g +\? +\?", (await reliamq(shop, "status --max-age 1h", code=1)).stdout)
        assert json.loads((await reliamq(shop, "status --json")).stdout)["groups"][0]["is_lag_unknown"]
