"""Finds the installed backend for a URL by the URL's scheme, such as `kafka://`.

Each backend is a plugin.  Usually only the plugin that is needed is loaded, so that a broken one does no harm to the
others.  An unknown scheme, missing packages and a broken plugin are different errors, and each says what to do.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import lru_cache
from importlib.metadata import EntryPoint, entry_points

import pluggy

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

    distribution: the Python package that contains it.  schemes: its URL schemes, each with what its brokers can do.
    fault: why it cannot be used; None: it can.  extra_missing: True if it only lacks packages that can be installed.
    """

    name: str
    distribution: str
    schemes: Mapping[str, Capabilities] = field(default_factory=dict)
    fault: str | None = None
    extra_missing: bool = False


def open_backend(url: str, sections: Mapping[str, Mapping[str, object]] | None = None) -> Backend:
    """Return the backend for the URL of a broker.  This does not connect to the broker.

    sections: the settings of each backend, by the backend's name; None: all backends have their defaults.
    Raises UnknownScheme, MissingExtra, BrokenPlugin, and ConfigurationError for a URL that the backend refuses or a
    section that belongs to no installed backend.
    """
    point, plugins, section = _found("broker", url, sections or {}, "embedded:///app.db")
    backend = plugins.hook.reliamq_backend(url=url, settings=section)
    if not isinstance(backend, Backend):
        raise BrokenPlugin(point.name, f"reliamq_backend gave {type(backend).__name__}, which is no Backend")
    return backend


def open_leases(
    url: str,
    sections: Mapping[str, Mapping[str, object]] | None = None,
    *,
    durability: Durability = Durability.REPLICATED,
) -> Leases:
    """Return the object that keeps leases and locks at a URL.  This does not connect to the server.

    sections: the settings of each backend, by the backend's name; None: all backends have their defaults.
    durability: which failures leases and processed ids must survive.
    Raises what `open_backend` raises, and ConfigurationError if the backend keeps no leases.
    """
    point, plugins, section = _found("leases", url, sections or {}, "redis://host")
    if not plugins.hook.reliamq_leases.get_hookimpls():
        raise ConfigurationError(
            f"'{point.name}' keeps no leases; name a backend that does, such as redis://host, or leave 'leases' out "
            "and set 'database'"
        )
    leases = plugins.hook.reliamq_leases(url=url, settings=section, durability=durability)
    if not isinstance(leases, Leases):
        raise BrokenPlugin(point.name, f"reliamq_leases gave {type(leases).__name__}, which is no Leases")
    return leases


def _found(
    what: str, url: str, sections: Mapping[str, Mapping[str, object]], example: str
) -> tuple[EntryPoint, pluggy.PluginManager, dict[str, object]]:
    """Return the entry point of the backend for a URL, the backend's loaded plugin, and its settings in `sections`.

    what: the setting that has the URL.  example: a correct URL.  Errors show both.
    """
    scheme, separator, place = url.partition("://")
    if not separator:
        shown = "" if "@" in url else f" {url!r}"  # the text before an at sign may be a password
        raise ConfigurationError(f"{what}{shown} is no URL; write something like {example}")
    path, sign, _ = place.partition("#")
    if sign and place.startswith("/"):  # the URL names a file; for a host the backend says it
        raise ConfigurationError(
            f"{what} {url}: '#' ends the path; write {scheme}://{path} to go on with the file that was used so far, or "
            "'%23' for another one"
        )
    _check_sections(sections)
    point, plugins = _plugin_for(scheme.lower())
    return point, plugins, dict(sections.get(point.name, {}))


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
        except ConfigurationError:  # a broken plugin has no schemes, so the error lists its name
            known.append(point.name)
            continue
        if scheme in schemes:
            return point, plugins
        known.extend(schemes)
    raise UnknownScheme(scheme, sorted(known))


def _entry_points() -> Sequence[EntryPoint]:
    return _entry_points_along(tuple(sys.path))


@lru_cache(maxsize=1)  # they are read again only if the search path has changed
def _entry_points_along(_path: tuple[str, ...]) -> Sequence[EntryPoint]:
    """Return the entry points of all installed backends.  _path: `sys.path`, which only the cache needs."""
    return tuple(entry_points(group=ENTRY_POINT_GROUP))


def _load(point: EntryPoint) -> pluggy.PluginManager:
    """Import a plugin and return its hooks.  Raises MissingExtra if it lacks a package, BrokenPlugin if it is wrong."""
    plugins = pluggy.PluginManager("reliamq")
    plugins.add_hookspecs(BackendHooks)
    try:
        plugins.register(point.load(), name=point.name)
        plugins.check_pending()  # otherwise pluggy accepts a misspelt hook in silence
    except ModuleNotFoundError as error:
        missing = error.name or str(error)
        if missing.partition(".")[0] == point.module.partition(".")[0]:
            raise BrokenPlugin(point.name, f"its own module is missing: {error}") from error
        raise MissingExtra(point.name, missing, _install_command(point)) from error
    except pluggy.PluginValidationError as error:
        raise BrokenPlugin(point.name, f"it does not keep to the hooks: {error}") from error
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
    if not isinstance(schemes, Mapping) or not all(isinstance(one, Capabilities) for one in schemes.values()):
        raise BrokenPlugin(name, "reliamq_schemes gave no mapping of URL schemes to Capabilities")
    return schemes


def _distribution(point: EntryPoint) -> str:
    return point.dist.name if point.dist is not None else "unknown"


def _install_command(point: EntryPoint) -> str:
    distribution = _distribution(point)
    wanted = f"{OUR_DISTRIBUTION}[{point.name}]" if distribution == OUR_DISTRIBUTION else distribution
    return f"pip install '{wanted}'"
