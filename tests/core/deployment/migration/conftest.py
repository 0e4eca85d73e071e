import pytest

from tests.core.deployment.migration.system import OLD, System


@pytest.fixture
async def system(virtual_time, tmp_path, monkeypatch):
    """Both services, running on the old broker."""
    system = System(tmp_path, monkeypatch)
    try:
        await system.start("billing", OLD)
        await system.start("shop", OLD)
        yield system
    finally:
        system.down.clear()
        system.frozen.clear()
        for service in list(system.running):
            await system.stop(service)
