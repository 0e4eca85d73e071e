"""The test of the guide to the schema registry passes as written, and does not touch the configured registry."""

from __future__ import annotations

import pytest

from tests.support.docs import python, titled
from tests.support.scripted_registry import scripted_registry

PAGE = "guides/schema-registry.md"
PROGRAM = "import anyio, test_registry_shop; anyio.run(test_registry_shop.test_an_order_is_shipped)"


@pytest.mark.full("tutorial")
def test_the_harness_needs_no_registry(tmp_path):
    for title in ("reliamq.toml", "registry_shop.py", "test_registry_shop.py"):
        (tmp_path / title).write_text(titled(PAGE, title))

    with scripted_registry() as configured:
        printed = python(tmp_path, "-c", PROGRAM, RELIAMQ_REGISTRY__URL=configured.url)

    assert printed == "shipping 7\n"
    assert configured.requests == []
