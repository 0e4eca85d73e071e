"""Resolving a URL to a backend, with valid, incomplete and broken plugins."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
import typer

from reliamq.backends import installed_backends, open_backend, open_leases
from reliamq.cli.commands.backends import backends
from reliamq.parts.connecting import read_url
from reliamq.spi import BrokenPlugin, ConfigurationError, Durability, MissingExtra, UnknownScheme

Install = Callable[..., None]
_numbers = itertools.count()

VALID_PLUGIN = """
    from reliamq_embedded.backend import MEMORY, EmbeddedBackend
    from reliamq.spi import hookimpl

    @hookimpl
    def reliamq_schemes():
        return {"parcel": MEMORY, "parcels": MEMORY}

    @hookimpl
    def reliamq_backend(url, settings):
        return EmbeddedBackend("memory://" + url.partition("://")[2], settings)
"""


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Install a distribution with one backend plugin, for the duration of the test."""

    def install(source: str, *, name: str = "parcel", distribution: str = "parcel-post", module: str = "") -> None:
        folder = tmp_path / f"site-{next(_numbers)}"
        metadata = folder / f"{distribution.replace('-', '_')}-1.0.dist-info"
        metadata.mkdir(parents=True)
        imported = f"plugin_{next(_numbers)}"
        (folder / f"{imported}.py").write_text(textwrap.dedent(source))
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {distribution}\nVersion: 1.0\n")
        (metadata / "entry_points.txt").write_text(f"[reliamq.backends]\n{name} = {module or imported}\n")
        monkeypatch.syspath_prepend(str(folder))

    return install


def test_an_installed_plugin_serves_its_schemes(install: Install) -> None:
    install(VALID_PLUGIN)

    assert open_backend("parcel://a").name == "embedded"
    assert open_backend("parcels://a").url == "memory://a"
    (found,) = [backend for backend in installed_backends() if backend.name == "parcel"]
    assert (found.distribution, set(found.schemes), found.fault) == ("parcel-post", {"parcel", "parcels"}, None)


def test_the_optional_capabilities_of_a_plugin_that_needs_settings_are_unknown(install: Install, capsys) -> None:
    install(VALID_PLUGIN.replace('url.partition("://")[2]', 'settings["account"]'))

    with pytest.raises(typer.Exit) as exited:
        backends()

    assert exited.value.exit_code == 0
    assert capsys.readouterr().out.count("optional: unknown") == 2


def test_an_unknown_scheme_lists_the_known_ones(install: Install) -> None:
    install(VALID_PLUGIN)

    with pytest.raises(UnknownScheme, match=r"kafkaa.*embedded.*memory.*parcel.*parcels"):
        open_backend("kafkaa://localhost")


def test_an_invalid_url_is_refused_with_an_example() -> None:
    with pytest.raises(ConfigurationError, match="embedded:///"):
        open_backend("localhost:9092")
    with pytest.raises(ConfigurationError) as caught:
        open_backend("ada:hunter2@localhost:9092")
    assert "hunter2" not in str(caught.value)


def test_a_file_name_that_would_be_cut_at_a_number_sign_is_refused() -> None:
    """Otherwise `site#1.db` and `site#2.db` would be the same file."""
    with pytest.raises(
        ConfigurationError, match=r"write embedded:///site to keep the file that was used so far, or '%23'"
    ):
        open_backend("embedded:///site#1.db")

    assert open_backend("embedded:///site%231.db").url == "embedded:///site%231.db"


@pytest.mark.parametrize("scheme", ["kafka", "rabbitmq", "redis"])
def test_a_url_without_a_host_does_not_reveal_its_password(scheme: str) -> None:
    with pytest.raises(ConfigurationError, match="not a valid host:port") as caught:
        open_backend(f"{scheme}://ada:hunter2")
    assert "hunter2" not in str(caught.value)


def test_servers_may_be_written_with_spaces_between_them() -> None:
    assert read_url("rabbitmq://one, two:9092", default_port=5672).servers == ("one:5672", "two:9092")


@pytest.mark.parametrize(
    ("distribution", "command"),
    [("reliamq", "pip install 'reliamq[parcel]'"), ("parcel-post", "pip install 'parcel-post'")],
)
def test_a_missing_extra_names_the_module_and_the_install_command(
    install: Install, distribution: str, command: str
) -> None:
    install("import parcel_client", distribution=distribution)

    with pytest.raises(MissingExtra, match="parcel_client") as caught:
        open_backend("parcel://localhost")
    assert command in str(caught.value)


def test_listing_a_backend_without_its_extra_succeeds_and_shows_the_install_command(
    install: Install, capsys: pytest.CaptureFixture[str]
) -> None:
    install("import parcel_client", distribution="parcel[post]")

    with pytest.raises(typer.Exit) as raised:
        backends()

    assert raised.value.exit_code == 0
    assert "pip install 'parcel[post]'" in " ".join(capsys.readouterr().out.replace("│", " ").split())


@pytest.mark.parametrize(
    ("source", "fault"),
    [
        ("raise RuntimeError('out of stamps')", "RuntimeError: out of stamps"),
        (VALID_PLUGIN.replace("def reliamq_schemes", "def reliamq_scheme"), "reliamq_scheme"),
        (VALID_PLUGIN.replace("(url, settings)", "(url, options)", 1), "options"),
        (VALID_PLUGIN.replace("@hookimpl\n    def reliamq_backend", "def make"), "does not implement reliamq_backend"),
        (
            VALID_PLUGIN.replace('{"parcel": MEMORY, "parcels": MEMORY}', '("parcel",)'),
            "not return a mapping of URL schemes",
        ),
        (
            VALID_PLUGIN.replace('{"parcel": MEMORY, "parcels": MEMORY}', "1 / 0"),
            "reliamq_schemes failed: ZeroDivisionError",
        ),
    ],
    ids=["import fails", "hook misspelt", "argument misspelt", "hook missing", "wrong schemes", "schemes fail"],
)
def test_a_broken_plugin_is_reported_and_does_not_affect_others(install: Install, source: str, fault: str) -> None:
    install(source, name="broken")

    found = {backend.name: backend for backend in installed_backends()}
    assert fault in str(found["broken"].fault)
    assert "broken" in str(found["broken"].fault)
    assert found["embedded"].fault is None
    assert open_backend("memory://a").name == "embedded"


def test_a_missing_plugin_module_is_not_reported_as_a_missing_extra(install: Install) -> None:
    install("", module="parcel_post_that_moved")

    with pytest.raises(BrokenPlugin, match=r"parcel.*its own module is missing"):
        open_backend("parcel://localhost")


def test_a_plugin_that_returns_no_backend_is_broken(install: Install) -> None:
    install(VALID_PLUGIN.replace("return EmbeddedBackend", "return url or EmbeddedBackend"))

    with pytest.raises(BrokenPlugin, match=r"reliamq_backend returned str, which is not a Backend"):
        open_backend("parcel://localhost")


def test_a_plugin_gets_its_own_section_of_the_configuration(install: Install) -> None:
    install(VALID_PLUGIN)

    open_backend("parcel://a", {"parcel": {"patience_seconds": 1}, "embedded": {"nonsense": True}})
    with pytest.raises(ConfigurationError, match="colour"):
        open_backend("parcel://a", {"parcel": {"colour": "red"}})


def test_a_section_for_an_unknown_backend_is_refused_with_a_suggestion(install: Install) -> None:
    install(VALID_PLUGIN)

    with pytest.raises(
        ConfigurationError, match=r"'backends\.embeded': did you mean 'embedded'\? Installed backends are"
    ):
        open_backend("memory://a", {"embeded": {}})
    with pytest.raises(
        ConfigurationError, match=r"'backends\.pigeon': Installed backends are embedded, kafka, nats, parcel"
    ):
        open_backend("memory://a", {"pigeon": {}})


def test_the_case_of_a_scheme_does_not_matter(install: Install) -> None:
    install(VALID_PLUGIN)

    assert open_backend("PARCEL://a").name == "embedded"
    assert open_backend("Embedded:///app.db").name == "embedded"


# --- leases -----------------------------------------------------------------------------------------------------------

LEASE_PLUGIN = (
    VALID_PLUGIN
    + """
    class StubLeases:
        def __init__(self, *arguments):
            self.arguments = arguments
        def idempotency_store(self, *, remember):
            raise NotImplementedError
        def lock(self):
            raise NotImplementedError

    @hookimpl
    def reliamq_leases(url, settings, durability):
        return StubLeases(url, settings, durability)
"""
)


def test_a_lease_plugin_gets_its_section_and_the_durability(install: Install) -> None:
    install(LEASE_PLUGIN)

    leases = open_leases("parcel://a", {"parcel": {"colour": "red"}}, durability=Durability.FSYNCED)

    assert vars(leases) == {"arguments": ("parcel://a", {"colour": "red"}, Durability.FSYNCED)}
    assert vars(open_leases("parcels://a"))["arguments"][2] is Durability.REPLICATED


def test_a_backend_without_lease_support_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"'embedded' cannot store leases; name a backend that can"):
        open_leases("memory://a")


def test_a_plugin_that_returns_no_lease_store_is_broken(install: Install) -> None:
    install(LEASE_PLUGIN.replace("return StubLeases(url, settings, durability)", "return url"))

    with pytest.raises(BrokenPlugin, match=r"reliamq_leases returned str, which is not a Leases"):
        open_leases("parcel://a")


def test_an_invalid_or_unsupported_lease_url_is_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"leases 'localhost' is not a URL; write something like redis://host"):
        open_leases("localhost")
    with pytest.raises(UnknownScheme, match="pigeon"):
        open_leases("pigeon://a")
