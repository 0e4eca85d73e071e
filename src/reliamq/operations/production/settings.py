"""Finds settings that suit development, but not production."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from urllib.parse import parse_qsl

from reliamq.app import Reliamq
from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.parts.rules import Audit, Rule, names_of
from reliamq.parts.settings import NetworkSettings
from reliamq.runtime.addresses import is_loopback
from reliamq.settings import Settings, masked
from reliamq.settings.brokers import DEFAULT_BROKER
from reliamq.settings.sources import PyprojectFile, SettingsFile
from reliamq.spi import Durability, Finding, Severity

__all__ = ["audit_embedded_brokers", "audit_settings"]

SECRET_SUFFIXES = ("password", "token", "secret", "secret_access_key", "account_key")

DEVELOPMENT = Rule(
    "durability",
    ("fsynced", "replicated"),
    "The application starts even on a broker that loses messages.",
    "Remove the setting durability.",
    Severity.RISKS,
)
EMBEDDED = Rule(
    "backend",
    "a networked broker",
    "The embedded broker is a local file, so workers on other machines get no messages, and a lost disk loses them.",
    "Set the URL of production's broker. If all processes share one persistent disk, accept this finding.",
    Severity.RISKS,
    problem="production uses the embedded broker",
)
UNENCRYPTED = Rule(
    "tls",
    "on",
    "Anyone on the network between this machine and the broker can read and change messages.",
    "Use the broker's URL scheme for TLS.",
    Severity.NOTE,
    problem="the connection does not use TLS",
)
SECRETS_IN_FILE = Rule(
    "list of secrets",
    "empty",
    "A settings file is usually committed, so every reader of the repository has its secrets.",
    "Move them to environment variables, or use password_file.",
    Severity.NOTE,
    problem="it contains secrets ({found})",
)


def audit_settings(app: Reliamq, reported: Sequence[Finding]) -> Sequence[Finding]:
    """Check the settings and their files, without repeating what the brokers have `reported`."""
    audit = Audit(Durability.REPLICATED)
    if app.settings.durability is Durability.DEVELOPMENT:
        audit.say(DEVELOPMENT, "settings", "development")

    if all(finding.setting != UNENCRYPTED.setting for finding in reported):
        for url in _unencrypted_brokers(app):
            audit.say(UNENCRYPTED, f"broker {masked(url)}", "off")

    for file, source in (("reliamq.toml", SettingsFile), ("pyproject.toml", PyprojectFile)):
        if names := list(_names_of_secrets(source(Settings)())):
            audit.say(SECRETS_IN_FILE, file, names_of(names))

    return audit.findings


def audit_embedded_brokers(settings: Settings) -> Sequence[Finding]:
    """Question each embedded broker, which is often left over from development. `previous_broker` may be one."""
    audit = Audit(Durability.REPLICATED)
    for name, url in settings.broker_urls.items():
        if url.lower().startswith("embedded:"):
            audit.say(EMBEDDED, "setting broker" if name == DEFAULT_BROKER else f"setting brokers.{name}", "embedded")
    return audit.findings


def _unencrypted_brokers(app: Reliamq) -> Iterator[str]:
    for backend in brokers_of(app.backend).backends():
        for member in members_of(backend):
            settings = getattr(member, "settings", None)  # not part of the SPI
            if isinstance(settings, NetworkSettings) and not settings.tls:
                hosts = [server.rpartition(":")[0].strip("[]") for server in settings.servers]
                if not all(map(is_loopback, hosts)):
                    yield member.url


def _names_of_secrets(table: Mapping[str, object], prefix: str = "") -> Iterator[str]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _names_of_secrets(value, f"{prefix}{name}.")
        elif isinstance(value, str) and value and (name.endswith(SECRET_SUFFIXES) or _is_url_with_secret(value)):
            yield prefix + name


def _is_url_with_secret(text: str) -> bool:
    if "://" not in text:
        return False

    # Parameters are checked separately, because `masked` also hides harmless ones, such as password_file
    address, _, query = text.partition("?")
    return masked(address) != address or any(name.endswith(SECRET_SUFFIXES) for name, _ in parse_qsl(query))
