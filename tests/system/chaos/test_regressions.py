"""The patches that bring known bugs back must keep up with the source."""

import ast

import pytest

from tests import ROOT
from tests.system.chaos.chain.faults import CHAIN_FAULTS
from tests.system.chaos.clusters import broker_class
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.regressions import REGRESSIONS


@pytest.mark.parametrize("name", REGRESSIONS)
def test_a_regression_has_patches_that_apply_and_a_cell_that_runs(name):
    regression = REGRESSIONS[name]

    for patch in regression.patches:
        ast.parse(patch.patched_text(ROOT / "src"))

    assert regression.fault in CATALOG | CHAIN_FAULTS
    assert regression.fault not in broker_class(regression.broker).not_applicable
