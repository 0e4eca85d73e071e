"""A group that skips a type which it used to handle has a finding."""

from pathlib import Path

import pytest

from reliamq.spi import Severity
from tests.core.history.reconciling import Refund, Service

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


async def severities(service: Service) -> list[Severity]:
    return [finding.severity for finding in (await service.app.status()).findings if "Refund" in finding.setting]


async def test_a_rolled_back_handler_is_reported_until_it_is_deployed_again_or_accepted(tmp_path: Path) -> None:
    old = Service(tmp_path).handle("billing")
    new = Service(tmp_path).handle("billing").handle("billing", Refund)
    await new.work()
    assert await severities(old) == []

    await old.work()
    assert await severities(old) == [Severity.RISKS]

    names = [finding.name for finding in (await old.app.status()).findings if finding.name in finding.fix]
    assert await severities(Service(tmp_path, accepted_findings=names).handle("billing")) == [Severity.ACCEPTED]

    await new.work()
    assert await severities(old) == []


async def test_a_handler_that_was_removed_long_ago_is_not_reported(tmp_path: Path) -> None:
    service = Service(tmp_path).handle("billing")
    await Service(tmp_path).handle("billing", Refund).work()
    await service.age(31 * 86_400)
    await service.work()

    assert await severities(service) == []
