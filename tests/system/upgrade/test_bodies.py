"""What one version writes into a message, the other finds there."""

from __future__ import annotations

import json

import pytest

from tests.system.upgrade.bodies import MODELS, read_all, write_all
from tests.system.upgrade.released import RELEASES, run_module


@pytest.mark.parametrize("release", RELEASES)
def test_models_arrive_whole_from_one_version_to_the_other(release: str) -> None:
    sent = {type(one).__name__: repr(one) for one in MODELS}

    released = json.loads(run_module(release, "tests.system.upgrade.bodies", input=json.dumps(write_all())))

    assert released["found"] == sent
    assert read_all(released["written"]) == sent
