"""Each version decodes the message bodies of the other."""

from __future__ import annotations

import json

import pytest

from tests.system.upgrade.bodies import MODELS, read_all, write_all
from tests.system.upgrade.released import RELEASES, run_module


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.full("upgrade")
def test_models_survive_a_round_trip_between_versions(release: str) -> None:
    sent = {type(model).__name__: repr(model) for model in MODELS}

    released = json.loads(run_module(release, "tests.system.upgrade.bodies", input=json.dumps(write_all())))

    assert released["found"] == sent
    assert read_all(released["written"]) == sent
