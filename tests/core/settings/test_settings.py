"""The sources of settings, their precedence, and the errors for invalid values."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from reliamq.backends import open_backend
from reliamq.settings import Settings, WorkerSettings, load_settings
from reliamq.spi import ConfigurationError, Durability


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working directory."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_defaults_have_no_broker_and_no_database() -> None:
    settings = load_settings()

    assert settings.broker is None
    assert settings.database is None
    assert settings.worker.lease == timedelta(seconds=30)


def test_arguments_win_over_the_environment_over_files(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "pyproject.toml").write_text('[tool.reliamq]\nbroker = "memory://pyproject"\nsource = "pyproject"\n')
    assert load_settings().broker == "memory://pyproject"
    (folder / "reliamq.toml").write_text('broker = "memory://toml"\n')
    assert load_settings().broker == "memory://toml"
    (folder / ".env").write_text("RELIAMQ_BROKER=memory://dotenv\nUNRELATED=1\n")
    assert load_settings().broker == "memory://dotenv"
    monkeypatch.setenv("RELIAMQ_BROKER", "memory://environment")
    assert load_settings().broker == "memory://environment"
    assert load_settings(broker="memory://argument").broker == "memory://argument"
    assert load_settings().source == "pyproject"


def test_a_section_can_be_set_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_WORKER__LEASE", "PT12S")
    monkeypatch.setenv("RELIAMQ_DURABILITY", "replicated")

    settings = load_settings()

    assert settings.worker.lease == timedelta(seconds=12)
    assert settings.durability is Durability.REPLICATED


def test_sent_rows_are_retained_only_if_configured(folder: Path) -> None:
    """O7"""
    assert not load_settings().outbox.keep
    (folder / "reliamq.toml").write_text('[outbox]\nkeep = "36h"\n')

    assert load_settings().outbox.keep == timedelta(hours=36)


def test_a_backends_section_is_kept_for_the_backend(folder: Path) -> None:
    (folder / "reliamq.toml").write_text('[backends.parcel]\ncolour = "red"\n')

    assert load_settings().backends == {"parcel": {"colour": "red"}}


@pytest.mark.full
@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("broker = [", "reliamq.toml: not valid TOML"),
        ('brokr = "memory://a"', "setting 'brokr' in reliamq.toml is unknown; did you mean broker?"),
        (
            'colour = "red"',
            "setting 'colour' in reliamq.toml is unknown; valid names are accepted_findings, app, backends, broker, ",
        ),
        (
            'broker = "localhost"',
            "setting 'broker' in reliamq.toml is not a URL; write something like embedded:///app.db",
        ),
        ('leases = "localhost"', "setting 'leases' in reliamq.toml is not a URL; write something like redis://host"),
        ("broker = 3", "setting 'broker' in reliamq.toml must be text"),
        ("[worker]\nprefetch = 0", "setting 'worker.prefetch' in reliamq.toml must be at least 1"),
        ('[worker]\nprefetch = "many"', "setting 'worker.prefetch' in reliamq.toml must be a whole number"),
        ("[worker]\nprefetch = 1.5", "setting 'worker.prefetch' in reliamq.toml must be a whole number"),
        ("[worker]\nleese = 3", "setting 'worker.leese' in reliamq.toml is unknown; did you mean lease?"),
        ("worker = 3", "setting 'worker' in reliamq.toml is a section, with fields of its own"),
        ("[backends]\nembedded = 3", "setting 'backends.embedded' in reliamq.toml is a section"),
        (
            'durability = "eternal"',
            "setting 'durability' in reliamq.toml must be one of development, fsynced, replicated",
        ),
        ("durability = 1", "must be one of development, fsynced, replicated, not int 1"),
        ('[relay]\npoll = "soon"', "setting 'relay.poll' in reliamq.toml must be a duration, such as 500ms, 30s"),
        ('[worker]\nlease = "9999999999999d"', "must be a duration"),
        ("[worker]\nlease = 0", "setting 'worker.lease' in reliamq.toml must be at least 100 ms"),
        ("[relay]\nlease = 0.1", "setting 'relay.lease' in reliamq.toml must be at least 500 ms"),
        ("[outbox]\nkeep = 1000000000", "setting 'outbox.keep' in reliamq.toml must be at most 3650 days"),
        (
            '[outbox]\nkeep = "for ever"',
            "setting 'outbox.keep' in reliamq.toml must be a duration, such as 500ms",
        ),
        ("[outbox]\nkept = 3", "setting 'outbox.kept' in reliamq.toml is unknown; did you mean keep?"),
        ("[worker]\nlease = 30000000", "setting 'worker.lease' in reliamq.toml must be at most 1 day"),
    ],
)
def test_a_wrong_setting_names_its_field_or_file(folder: Path, text: str, error: str) -> None:
    (folder / "reliamq.toml").write_text(text)

    with pytest.raises(ConfigurationError) as caught:
        load_settings()
    assert error in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("RELIAMQ_BROKR", "memory://a", "RELIAMQ_BROKR in {} is not a setting; did you mean RELIAMQ_BROKER?"),
        (
            "RELIAMQ_WORKER_LEASE",
            "9s",
            "RELIAMQ_WORKER_LEASE in {} is not a setting; did you mean RELIAMQ_WORKER__LEASE?",
        ),
        ("reliamq_worker__leese", "9s", "RELIAMQ_WORKER__LEESE in {} is not a setting; did you mean RELIAMQ_WORKER__L"),
        (
            "RELIAMQ_XYZ",
            "9",
            "RELIAMQ_XYZ in {} is not a setting; valid names are RELIAMQ_ACCEPTED_FINDINGS, RELIAMQ_APP, ",
        ),
        (
            "RELIAMQ_WORKER",
            "x",
            "RELIAMQ_WORKER in {} is a section; set its fields individually, such as RELIAMQ_WORKER__L",
        ),
        (
            "RELIAMQ_BACKENDS",
            "x",
            "is a section; set its fields individually, such as RELIAMQ_BACKENDS__EMBEDDED__MAX_BYTES",
        ),
        ("RELIAMQ_WORKER__CONCURRENCY", "4", "in {} is not a setting; pass concurrency= to @app.handler"),
        ("RELIAMQ_WORKERS", "4", "in {} is not a setting; pass --workers to 'reliamq run'"),
        ("RELIAMQ_TABLES__XYZ", "9", "valid names are RELIAMQ_TABLES__PREFIX, RELIAMQ_TABLES__SCHEMA"),
        ("RELIAMQ_BACKENDS__EMBEDDED", "x", "setting RELIAMQ_BACKENDS__EMBEDDED in {} is a section"),
        ("RELIAMQ_WORKER__PREFETCH", "x", "setting RELIAMQ_WORKER__PREFETCH in {} must be a whole number"),
        ("RELIAMQ_DURABILITY", "1", "setting RELIAMQ_DURABILITY in {} must be one of development, fsynced, replicated"),
    ],
)
@pytest.mark.parametrize("where", ["the environment", ".env"])
def test_an_invalid_variable_is_reported_with_its_source_and_a_fix(
    folder: Path, monkeypatch: pytest.MonkeyPatch, where: str, name: str, value: str, error: str
) -> None:
    if where == ".env":
        (folder / ".env").write_text(f"{name}={value}\n")
    else:
        monkeypatch.setenv(name, value)

    with pytest.raises(ConfigurationError) as caught:
        load_settings()
    assert error.format(where) in str(caught.value)


def test_a_variable_of_the_cli_is_not_an_unknown_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_TRACEBACK", "1")

    assert load_settings().broker is None


@pytest.mark.parametrize(
    "name", ["RELIAMQ_SERVICE_HOST", "RELIAMQ_PORT", "RELIAMQ_PORT_80_TCP_ADDR", "RELIAMQ_RELAY_SERVICE_PORT_HTTP"]
)
def test_kubernetes_service_variables_are_ignored(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "tcp://10.0.0.1:80")

    assert load_settings().broker is None


def test_an_empty_variable_counts_as_not_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_DURABILITY", "")
    monkeypatch.setenv("RELIAMQ_WORKER__LEASE", "")

    assert load_settings() == Settings()
    assert load_settings().durability is None


@pytest.mark.parametrize(
    ("written", "seconds"),
    [('"500ms"', 0.5), ('"30s"', 30), ('"5m"', 300), ('"2 h"', 7200), ('"1d"', 86400), ('"PT30S"', 30), ("30", 30)],
)
def test_common_duration_formats_are_accepted(folder: Path, written: str, seconds: float) -> None:
    (folder / "reliamq.toml").write_text(f"[worker]\nstop_deadline = {written}\n")

    assert load_settings().worker.stop_deadline == timedelta(seconds=seconds)


def test_several_invalid_settings_are_reported_together(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "reliamq.toml").write_text("brokr = 3\n[relay]\nbatch = 0\n")
    monkeypatch.setenv("RELIAMQ_WORKER__PREFETCH", "x")

    with pytest.raises(ConfigurationError) as caught:
        load_settings()
    for name in ("'brokr' in reliamq.toml", "'relay.batch' in reliamq.toml", "RELIAMQ_WORKER__PREFETCH in the env"):
        assert name in str(caught.value)


def test_invalid_settings_in_code_get_the_same_errors() -> None:
    with pytest.raises(ConfigurationError, match=r"setting 'brokr' in code is unknown; did you mean broker\?"):
        Settings(brokr="memory://a")  # type: ignore[call-arg]
    with pytest.raises(ConfigurationError, match="setting 'lease' in code must be a duration"):
        WorkerSettings(lease="soon")  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match=r"setting 'worker\.lease' in code must be a duration"):
        Settings(worker={"lease": "soon"})  # type: ignore[arg-type]


@pytest.mark.parametrize("file", ["reliamq.toml", "pyproject.toml", ".env"])
def test_a_file_that_is_not_utf_8_is_named(folder: Path, file: str) -> None:
    (folder / file).write_bytes(b'broker = "\xff"\n')

    with pytest.raises(ConfigurationError, match=f"^{file}: not UTF-8"):
        load_settings()


FILES = {
    "reliamq.toml": 'source = "shöp"\n',
    "pyproject.toml": '[tool.reliamq]\nsource = "shöp"\n',
    ".env": "RELIAMQ_SOURCE=shöp\n",
}


@pytest.mark.parametrize("file", FILES)
def test_a_file_may_begin_with_a_byte_order_mark(folder: Path, file: str) -> None:
    (folder / file).write_text(FILES[file], encoding="utf-8-sig")

    assert load_settings().source == "shöp"


@pytest.mark.parametrize(("encoding", "error"), [("utf-16", "not UTF-8 but UTF-16"), ("cp1252", "not UTF-8 in line 2")])
@pytest.mark.parametrize("file", FILES)
def test_a_file_in_another_encoding_is_named_with_its_cause(folder: Path, file: str, encoding: str, error: str) -> None:
    (folder / file).write_text(f"\n{FILES[file]}".replace("[tool.reliamq]\n", ""), encoding=encoding)

    with pytest.raises(ConfigurationError, match=f"^{file}: {error}.*save it as UTF-8"):
        load_settings()


def test_a_folder_in_the_place_of_the_file_is_refused(folder: Path) -> None:
    """Docker creates a folder if a mounted file is missing. Ignoring it would drop all settings."""
    (folder / "reliamq.toml").mkdir()

    with pytest.raises(ConfigurationError, match=r"reliamq\.toml is not a file"):
        load_settings()


def test_a_file_that_cannot_be_read_is_named(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "reliamq.toml").write_text("")

    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied", "reliamq.toml")

    monkeypatch.setattr(Path, "open", refuse)
    monkeypatch.setattr("builtins.open", refuse)  # the version of pydantic-settings decides which is called

    with pytest.raises(ConfigurationError, match=r"reliamq\.toml: Permission denied"):
        load_settings()


@pytest.mark.parametrize(
    ("broker", "database"),
    [
        ("embedded:///app.db", "sqlite:///app.db"),
        ("embedded:///app.db?max_bytes=1000000", "sqlite+aiosqlite:///./folder/../app.db?timeout=3"),
    ],
)
def test_broker_and_database_are_not_one_file(folder: Path, broker: str, database: str) -> None:
    (folder / "folder").mkdir()

    with pytest.raises(ConfigurationError, match=r"broker and database are the same file /.*app\.db"):
        Settings(broker=broker, database=database)
    Settings(broker=broker, database="sqlite:///other.db")
    Settings(broker="memory://app.db", database=database)


@pytest.mark.parametrize("database", ["sqlite://", "sqlite:///", "sqlite+aiosqlite:///:memory:", "sqlite://?timeout=3"])
def test_a_database_in_memory_is_refused_because_each_connection_would_have_another(database: str) -> None:
    with pytest.raises(
        ConfigurationError, match=r"'database' in code is in memory.*; use a file, such as sqlite:///app\.db"
    ):
        Settings(database=database)


def test_a_trailing_newline_from_a_mounted_secret_is_stripped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_DATABASE", "postgresql://ada:hunter2@host/app\n")

    assert load_settings().database == "postgresql://ada:hunter2@host/app"


@pytest.mark.parametrize(
    "password", ["hunter2[", "[hunter2]", "hun]ter2", "hun/ter2", "hun#ter2", "hun?ter2", "hun@ter2"]
)
def test_an_unquoted_password_is_in_no_error(password: str) -> None:
    url = f"rabbitmq://ada:{password}@host"
    settings = Settings(broker=url, database="sqlite:///app.db", leases=url)

    assert "ter2" not in repr(settings) + error_for(url)


def error_for(url: str) -> str:
    """Return the backend's error for a URL, or an empty string if the URL is valid."""
    try:
        open_backend(url)
    except ConfigurationError as error:
        return str(error)
    return ""


def test_a_wrong_value_is_not_repeated_because_it_may_be_a_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_WORKER__PREFETCH", "hunter2")

    with pytest.raises(ConfigurationError) as caught:
        load_settings()
    assert "hunter2" not in str(caught.value)


def test_secrets_are_masked_wherever_settings_are_shown() -> None:
    settings = Settings(
        broker="kafka://user:hunter2@host:9092?sasl_password=hunter2",
        database="postgresql://user:hunter2@host/app",
        leases="redis://user:hunter2@host",
        backends={"kafka": {"password": "hunter2"}},
    )

    assert "hunter2" not in repr(settings) + str(settings)
    assert "user" in repr(settings)


def test_a_handler_option_in_a_file_is_named_as_such(folder: Path) -> None:
    (folder / "reliamq.toml").write_text("[worker]\nconcurrency = 4\n")

    with pytest.raises(ConfigurationError, match=r"is unknown; pass concurrency= to @app\.handler"):
        Settings()
