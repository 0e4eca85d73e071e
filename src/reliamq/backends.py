"""Finds the installed backend for the scheme of a URL, such as `kafka://`.

Each backend is a plugin. Usually only the required plugin is loaded, so that a broken plugin does not affect the
others. An unknown scheme, a missing or outdated package and a broken plugin raise different errors, each of which says
what to do.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import lru_cache
from importlib.metadata import EntryPoint, entry_points

import pluggy

from reliamq.runtime.requirements import OutdatedLibrary, explain_outdated, warn_about_versions
from reliamq.spi import (
    ENTRY_POINT_GROUP,
    Backend,
    BackendHooks,
    BrokenPlugin,
    Capabilities,
    ConfigurationError,
    Durability,
    Leases,
    MissingExtra,
    UnknownScheme,
)

__all__ = ["InstalledBackend", "installed_backends", "open_backend", "open_leases"]

OUR_DISTRIBUTION = "reliamq"


@dataclass(frozen=True, slots=True)
class InstalledBackend:
    """An installed backend, and whether it can be used.

    Attributes:
        name: The name of the plugin.
        distribution: The Python package that contains it.
        schemes: Its URL schemes, each with its capabilities.
        fault: Why the backend cannot be used, or None if it can.
        extra_missing: Whether the only problem is a package that is not installed, or is too old.
    """

    name: str
    distribution: str
    schemes: Mapping[str, Capabilities] = field(default_factory=dict)
    fault: str | None = None
    extra_missing: bool = False


def open_backend(url: str, sections: Mapping[str, Mapping[str, object]] | None = None) -> Backend:
    """Return the backend for the URL of a broker, without connecting.

    Args:
        url: The URL of the broker.
        sections: The settings of each backend, by backend name. If None, the defaults apply.

    Raises:
        UnknownScheme: No installed backend supports the scheme.
        MissingExtra: The backend's client library is not installed, or is too old.
        BrokenPlugin: The backend cannot be loaded.
        ConfigurationError: The URL is invalid, or a section names a backend that is not installed.
    """
    point, plugins, section = _resolve("broker", url, sections or {}, "embedded:///app.db")
    backend = plugins.hook.reliamq_backend(url=url, settings=section)
    if not isinstance(backend, Backend):
        raise BrokenPlugin(point.name, f"reliamq_backend returned {type(backend).__name__}, which is not a Backend")
    return backend


def open_leases(
    url: str,
    sections: Mapping[str, Mapping[str, object]] | None = None,
    *,
    durability: Durability = Durability.REPLICATED,
) -> Leases:
    """Return the store of leases and locks at a URL, without connecting.

    Args:
        url: The URL of the server.
        sections: The settings of each backend, by backend name. If None, the defaults apply.
        durability: The failures that leases and processed ids must survive.

    Raises:
        ConfigurationError: The backend cannot store leases. All errors of `open_backend` are possible too.
    """
    point, plugins, section = _resolve("leases", url, sections or {}, "redis://host")
    if not plugins.hook.reliamq_leases.get_hookimpls():
        raise ConfigurationError(
            f"'{point.name}' cannot store leases; name a backend that can, such as redis://host, or omit 'leases' "
            "and set 'database'"
        )

    leases = plugins.hook.reliamq_leases(url=url, settings=section, durability=durability)
    if not isinstance(leases, Leases):
        raise BrokenPlugin(point.name, f"reliamq_leases returned {type(leases).__name__}, which is not a Leases")
    return leases


def _resolve(
    setting: str, url: str, sections: Mapping[str, Mapping[str, object]], example: str
) -> tuple[EntryPoint, pluggy.PluginManager, dict[str, object]]:
    """Return the entry point, the loaded plugin and the settings of the backend for a URL.

    Args:
        setting: The name of the setting that holds the URL, for error messages.
        url: The URL.
        sections: The settings of each backend, by backend name.
        example: A valid URL, for error messages.
    """
    scheme, separator, location = url.partition("://")
    if not separator:
        shown = "" if "@" in url else f" {url!r}"  # the text before an at sign may be a password
        raise ConfigurationError(f"{setting}{shown} is not a URL; write something like {example}")

    path, hash_sign, _ = location.partition("#")
    if hash_sign and location.startswith("/"):  # only for file URLs; a networked backend reports this itself
        raise ConfigurationError(
            f"{setting} {url}: '#' ends the path; write {scheme}://{path} to keep the file that was used so far, or "
            "'%23' for a different file"
        )

    _check_sections(sections)
    point, plugins = _plugin_for(scheme.lower())
    warn_about_versions(point.name)
    return point, plugins, dict(sections.get(point.name, {}))


def import_backend(url: str) -> None:
    """Import the plugin for the scheme of a URL, without creating a backend. Raises as `open_backend` does."""
    _plugin_for(url.partition("://")[0].lower())


def installed_backends() -> Sequence[InstalledBackend]:
    """Return all installed backends, including those that cannot be used."""
    found = []
    for point in sorted(_entry_points(), key=lambda point: point.name):
        try:
            schemes = _schemes(point.name, _load(point))
        except ConfigurationError as error:
            missing = isinstance(error, MissingExtra)
            found.append(InstalledBackend(point.name, _distribution(point), fault=str(error), extra_missing=missing))
        else:
            found.append(InstalledBackend(point.name, _distribution(point), schemes))
    return found


def _check_sections(sections: Mapping[str, object]) -> None:
    """Raise ConfigurationError if the setting `backends` has a section for a backend that is not installed."""
    installed = sorted(point.name for point in _entry_points())
    for name in sections:
        if name not in installed:
            close = get_close_matches(name, installed, n=1)
            hint = f"did you mean '{close[0]}'? " if close else ""
            raise ConfigurationError(f"section 'backends.{name}': {hint}Installed backends are {', '.join(installed)}")


def _plugin_for(scheme: str) -> tuple[EntryPoint, pluggy.PluginManager]:
    points = _entry_points()
    for point in points:
        if point.name == scheme:
            return point, _load(point)

    known: list[str] = []
    for point in points:
        try:
            plugins = _load(point)
            schemes = _schemes(point.name, plugins)
        except ConfigurationError as error:
            if scheme.partition("+")[0] in (point.name, f"{point.name}s"):  # such as rediss or redis+sentinel
                raise
            # A broken plugin has no schemes, so the error lists its name
            known.append(f"{point.name} ({error})" if isinstance(error, OutdatedLibrary) else point.name)
            continue
        if scheme in schemes:
            return point, plugins
        known.extend(schemes)

    raise UnknownScheme(scheme, sorted(known))


def _entry_points() -> Sequence[EntryPoint]:
    return _cached_entry_points(tuple(sys.path))


@lru_cache(maxsize=1)
def _cached_entry_points(_path: tuple[str, ...]) -> Sequence[EntryPoint]:
    """Return the entry points of all installed backends. `_path` is the cache key, so a new `sys.path` rescans."""
    return tuple(entry_points(group=ENTRY_POINT_GROUP))


def _load(point: EntryPoint) -> pluggy.PluginManager:
    """Import a plugin and return its hooks.

    Raises:
        MissingExtra: A package that the plugin imports is not installed, or is too old.
        BrokenPlugin: The plugin is invalid.
    """
    plugins = pluggy.PluginManager("reliamq")
    plugins.add_hookspecs(BackendHooks)
    try:
        with explain_outdated(point.name):
            plugins.register(point.load(), name=point.name)
        plugins.check_pending()  # otherwise pluggy silently accepts a misspelled hook
    except OutdatedLibrary:
        raise
    except ModuleNotFoundError as error:
        missing = error.name or str(error)
        if missing.partition(".")[0] == point.module.partition(".")[0]:
            raise BrokenPlugin(point.name, f"its own module is missing: {error}") from error
        raise MissingExtra(point.name, missing, _install_command(point)) from error
    except pluggy.PluginValidationError as error:
        raise BrokenPlugin(point.name, f"it does not match the hook specifications: {error}") from error
    except Exception as error:  # a plugin may raise anything, and the error must name the plugin
        raise BrokenPlugin(point.name, f"it cannot be loaded: {type(error).__name__}: {error}") from error

    for hook in ("reliamq_backend", "reliamq_schemes"):
        if not getattr(plugins.hook, hook).get_hookimpls():
            raise BrokenPlugin(point.name, f"it does not implement {hook}")
    return plugins


def _schemes(name: str, plugins: pluggy.PluginManager) -> Mapping[str, Capabilities]:
    try:
        (schemes,) = plugins.hook.reliamq_schemes()
    except Exception as error:  # as above
        raise BrokenPlugin(name, f"reliamq_schemes failed: {type(error).__name__}: {error}") from error

    if not isinstance(schemes, Mapping) or not all(isinstance(value, Capabilities) for value in schemes.values()):
        raise BrokenPlugin(name, "reliamq_schemes did not return a mapping of URL schemes to Capabilities")
    return schemes


def _distribution(point: EntryPoint) -> str:
    return point.dist.name if point.dist is not None else "unknown"


def _install_command(point: EntryPoint) -> str:
    distribution = _distribution(point)
    wanted = f"{OUR_DISTRIBUTION}[{point.name}]" if distribution == OUR_DISTRIBUTION else distribution
    return f"pip install '{wanted}'"
