"""One service still runs the last release, whose commands and coordinators know nothing of extended leases."""

from __future__ import annotations

import pytest

from tests.system.migration.deployment import SERVICES, Deployment
from tests.system.migration.routes import follow_routes
from tests.system.upgrade.released import LATEST_RELEASE

pytestmark = [pytest.mark.full("migration"), pytest.mark.timeout(1800), pytest.mark.xdist_group("migration")]


@pytest.mark.parametrize("released", SERVICES)
def test_a_repartitioning_and_a_move_beside_the_last_release(
    deployment: Deployment, start_broker, released: str
) -> None:
    """M1 M3"""
    old = start_broker("redis", partitions=4)
    new = start_broker("postgresql")
    deployment.releases[released] = LATEST_RELEASE
    deployment.start(old)

    with follow_routes(old, deployment.note):
        deployment.command("shop", "repartition", "orders", "--partitions", "16", "--yes")
        for service in SERVICES:
            deployment.deploy(service, new, previous=old)
        deployment.complete_migration(SERVICES, new, previous=old)

    deployment.finish()
