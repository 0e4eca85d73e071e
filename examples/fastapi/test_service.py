import httpx
import pytest
from service import Base, api, app

from reliamq.testing import Stage, fixture

stage = fixture(app, metadata=Base.metadata, deliver_twice=True)
shop = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://shop")


@pytest.mark.anyio
@pytest.mark.parametrize("failures", [0, 3])
async def test_an_order_is_charged_and_mailed_once_and_shipped_in_the_end(stage: Stage, failures: int) -> None:
    answers = {"/mails": [200], "/parcels/1": [503] * failures + [200, 200]}  # only the PUT may be repeated
    partners = httpx.MockTransport(lambda request: httpx.Response(answers[request.url.path].pop(0)))
    stage.replace(httpx.AsyncClient, httpx.AsyncClient(transport=partners, base_url="http://partners"))

    assert (await shop.post("/orders", json={"account": "ada", "amount": 7})).json() == {"order": 1}
    await stage.advance()

    assert (await shop.get("/accounts/ada")).json() == {"charged": 7}
    assert answers == {"/mails": [], "/parcels/1": []}
    assert (len(stage.retried), stage.dead_letters) == (failures, [])
