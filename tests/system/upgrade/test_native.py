"""Today's processes use native connections, while released processes use sessions in the same consumer groups."""

from __future__ import annotations

import pytest

from tests.system.upgrade.conftest import Deployment
from tests.system.upgrade.released import LATEST_RELEASE, RELEASES
from tests.system.upgrade.test_upgrade import alternate_versions

pytestmark = pytest.mark.timeout(3600)

CONNECTIONS = ("asyncpg.Connection", "psycopg.AsyncConnection", "psycopg.Connection")
QUICK = ("asyncpg.Connection", LATEST_RELEASE, "upgrade")
CASES = [
    (connection, release, direction)
    for connection in CONNECTIONS
    for release in RELEASES
    for direction in ("upgrade", "rollback")
]


@pytest.mark.parametrize("deployment", [pytest.param(("embedded", "psycopg"), id="postgresql")], indirect=True)
@pytest.mark.parametrize(
    ("connection", "release", "direction"),
    [pytest.param(*case, marks=pytest.mark.full("upgrade") if case == QUICK else pytest.mark.soak) for case in CASES],
)
def test_native_connections_share_the_inbox_and_the_outbox_with_a_released_version(
    deployment: Deployment, connection: str, release: str, direction: str
) -> None:
    """Each version replays the rows that the other has added, and must skip the messages that the other has applied."""
    deployment.connection = connection

    alternate_versions(deployment, release, direction)

    handlers = {(effect.version, effect.connection) for effect in deployment.effects() if effect.group != "mail"}
    assert handlers == {(release, None), ("today", connection)}
