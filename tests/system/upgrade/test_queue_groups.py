"""On RabbitMQ and Redis, a release's groups can be listed and deleted, and it tolerates what that stores."""

import pytest

from reliamq.backends import open_backend
from reliamq.spi import GroupListing
from tests.system.upgrade.conftest import url_of
from tests.system.upgrade.queue_groups import TOPIC, use_group
from tests.system.upgrade.released import RELEASES, run_module

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade")]


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("rabbitmq", "redis")])
def url(request: pytest.FixtureRequest) -> str:
    return url_of(request.param, request.getfixturevalue(request.param))


@pytest.mark.parametrize("release", RELEASES)
async def test_the_group_of_a_release_is_listed_deleted_and_declared_again(url: str, release: str) -> None:
    backend = open_backend(url)
    identity = await backend.read_identity()
    await use_group(url, "new")

    for _ in range(2):
        run_module(release, "tests.system.upgrade.queue_groups", input=f"{url} old")
        assert await backend.list_groups([TOPIC]) == {TOPIC: GroupListing(frozenset({"old", "new"}))}

        await backend.delete_group(TOPIC, "old")
        assert await backend.list_groups([TOPIC]) == {TOPIC: GroupListing(frozenset({"new"}))}

    assert await backend.read_identity() == identity
