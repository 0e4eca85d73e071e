"""The protocols keep their properties in every run of their models, and each of their rules is necessary."""

import re
from pathlib import Path

import pytest

from tests import ROOT
from tests.system.models.spin import Model, Result, verify

MODELS = {path.stem: Model(path) for path in sorted(Path(__file__).parent.glob("*.pml"))}
LARGER_BOUNDS = [("inbox", "WORKERS=3")]

pytestmark = pytest.mark.timeout(1200)


def assert_verified(result: Result) -> None:
    assert result.errors == 0, result.output
    assert result.is_exhaustive, result.output
    assert result.unreached_statements == []


@pytest.mark.parametrize(
    ("name", "configuration"),
    [(name, macro) for name, model in MODELS.items() for macro in ("DEFAULT", *model.section("Configurations"))],
)
@pytest.mark.full
def test_the_properties_hold_in_every_state(name, configuration, tmp_path):
    assert_verified(verify(MODELS[name], [configuration], tmp_path))


@pytest.mark.soak
@pytest.mark.parametrize(("name", "macros"), LARGER_BOUNDS)
def test_the_properties_hold_with_larger_bounds(name, macros, tmp_path):
    assert_verified(verify(MODELS[name], macros.split(), tmp_path, optimize=True))


@pytest.mark.parametrize(
    ("name", "variant"), [(name, macro) for name, model in MODELS.items() for macro in model.failing_variants]
)
@pytest.mark.full
def test_a_variant_violates_the_expected_property(name, variant, tmp_path):
    model = MODELS[name]

    result = verify(model, [variant], tmp_path)

    assert result.violated_properties == [model.failing_variants[variant]], result.output


@pytest.mark.full
def test_a_truncated_search_is_not_taken_for_a_proof(tmp_path):
    result = verify(MODELS["inbox"], [], tmp_path, max_depth=10)

    assert result.errors == 0
    assert not result.is_exhaustive


@pytest.mark.parametrize("name", MODELS)
def test_the_source_files_and_their_functions_exist(name):
    sources = MODELS[name].section("Sources")
    assert sources

    for path, names in sources.items():
        defined = re.findall(r"(?:def|class) (\w+)", (ROOT / path).read_text())
        assert set(re.findall(r"\w+", names)) <= set(defined), path


@pytest.mark.parametrize("name", MODELS)
def test_each_variant_is_listed_and_each_property_has_one(name):
    model = MODELS[name]
    code = model.path.read_text().partition("*/")[2]

    assert set(re.findall(r"\b(?:BROKEN|LIMIT)_\w+", code)) == set(model.failing_variants)
    assert set(re.findall(r"assert\((.*)\)", code)) == set(model.section("Properties"))
    assert set(model.failing_variants.values()) == set(model.section("Properties"))
