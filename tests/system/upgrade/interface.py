"""Prints the public interface of a version as JSON: ``python -m tests.system.upgrade.interface``.

Names map to a description: of functions and classes their parameters, of classes their public members and bases, of
settings and flags their defaults.
"""

from __future__ import annotations

import annotationlib
import inspect
import json
import pkgutil
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from enum import Enum, EnumType
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, get_origin

import django.conf
import typer
from pydantic import BaseModel

import reliamq
from reliamq.cli.main import main

CORE_MODULES = """
    app asgi asyncapi backends database django django.application django.outbox django.task_backend fastapi handlers
    history idempotency litestar logkit outbox schedules settings spi starlette sync telemetry testing topics ui web
    claim_check encryption serializers
    parts.attempts parts.backend parts.chains parts.closing parts.connecting parts.dead_letters parts.holding
    parts.paging parts.pause parts.presence parts.rules parts.settings parts.shares parts.watermark parts.window
"""
MODULES = ("reliamq", *(f"reliamq.{name}" for name in CORE_MODULES.split()), "reliamq_postgresql.tables")
"""Every module that the compatibility page or the API reference promises. An older release lacks some of them."""
WITH_THEIR_MODULES = ("reliamq.spi", "reliamq.testing")
INTERNAL = re.compile(r"\._|\.staging\.(database|handler_warnings|surroundings)$")
"""Matches the submodules of those packages that no program has a reason to import."""
EMBEDDED = "reliamq.embedded" if find_spec("reliamq.embedded") else "reliamq_embedded"
"""Where the embedded broker was when it was released, or where it is."""
BACKENDS = {
    "embedded": (f"{EMBEDDED}.settings", "EmbeddedSettings"),
    "kafka": ("reliamq_kafka.settings", "KafkaSettings"),
    "nats": ("reliamq_nats.settings", "NatsSettings"),
    "postgresql": ("reliamq_postgresql.settings", "PostgresqlSettings"),
    "rabbitmq": ("reliamq_rabbitmq.settings", "RabbitmqSettings"),
    "redis": ("reliamq_redis.settings", "RedisSettings"),
}
ADDRESS = re.compile(r" at 0x[0-9a-f]+|\b[\w.]+\.(?=[A-Z])")
"""The irrelevant parts of a default: its memory address, and the module of its class."""
Described = dict[str, Any]


def names() -> Iterator[tuple[str, Described]]:
    """The names of all public modules."""
    if has_module("reliamq.django"):
        _configure_django()
    for name in filter(has_module, MODULES):
        yield from _names_of(import_module(name))
    for package in WITH_THEIR_MODULES:
        module = import_module(package)
        for found in pkgutil.walk_packages(module.__path__, f"{package}."):
            if not INTERNAL.search(found.name):
                yield from _names_of(import_module(found.name))


def has_module(name: str) -> bool:
    """Return whether this version has a module. Backends of today's installation do not count for a release."""
    root = Path(reliamq.__file__).parents[1]
    paths = [folder.joinpath(*name.split(".")) for folder in (root, root.with_name("backends"))]
    return any(path.is_dir() or path.with_suffix(".py").exists() for path in paths)


def _configure_django() -> None:
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "unused.db"}}
    django.conf.settings.configure(INSTALLED_APPS=["reliamq.django"], DATABASES=databases)
    django.setup()
    import_module("reliamq.django.outbox")  # listed in the package's ``__all__``, and loaded on demand


def _names_of(module: ModuleType) -> Iterator[tuple[str, Described]]:
    yield module.__name__, {"kind": "module"}
    for name in getattr(module, "__all__", None) or _own_names(module):
        yield from _described(f"{module.__name__}.{name}", getattr(module, name))


def _own_names(module: ModuleType) -> Iterator[str]:
    """The names of a module without ``__all__``: what is not imported from elsewhere.

    Of the conformance kit only its fixtures: its tests may get better names, and their constants are theirs.
    """
    is_kit = module.__name__.startswith("reliamq.testing")
    for name, value in inspect.getmembers(module):  # `vars` would not resolve lazy imports
        # Importing a submodule binds its name in the package. That does not make it public.
        if (
            isinstance(value, ModuleType)
            and not value.__name__.startswith(WITH_THEIR_MODULES)
            and value.__name__ not in MODULES
        ):
            continue

        if name == "TYPE_CHECKING":  # imported from typing, but looks like a constant
            continue

        home = getattr(value, "__name__" if isinstance(value, ModuleType) else "__module__", "constant")
        home = home if get_origin(value) is None else "constant"  # such as a union
        if not name.startswith(("_", "test_")) and home.startswith("reliamq" if is_kit else ("reliamq", "constant")):
            yield name


def _described(name: str, value: Any) -> Iterator[tuple[str, Described]]:
    if isinstance(value, type):
        bases = [base.__name__ for base in value.__mro__[1:] if base.__module__.startswith(("reliamq", "builtins"))]
        yield name, {"kind": "class", "bases": bases, "parameters": _parameters(value)}
        for member in sorted(_members(value)):
            yield from _member(f"{name}.{member}", inspect.getattr_static(value, member, None))
    elif callable(value) and not isinstance(value, type(Any)) and get_origin(value) is None:
        yield name, {"kind": "function", "parameters": _parameters(value)}
    else:
        yield name, {"kind": "value"}


def _members(kind: type) -> set[str]:
    ours = [base for base in kind.__mro__ if base.__module__.startswith("reliamq")]
    found = {name for base in ours for name in (*vars(base), *_annotated_names(base))}
    return {name for name in found if not name.startswith("_") and name != "model_config"}


def _annotated_names(kind: type) -> Iterable[str]:
    return annotationlib.get_annotations(kind, format=annotationlib.Format.STRING)


def _member(name: str, value: Any) -> Iterator[tuple[str, Described]]:
    plain = getattr(value, "__func__", value)  # of a classmethod or staticmethod
    if inspect.isfunction(plain):
        yield name, {"kind": "function", "parameters": _parameters(plain)}
    else:
        yield name, {"kind": "value", **({"default": repr(value.value)} if isinstance(value, Enum) else {})}


def _parameters(called: Any) -> list[Described] | None:
    if isinstance(called, EnumType):  # this signature depends on the version of Python
        return None

    try:
        found = inspect.signature(called).parameters.values()
    except ValueError:  # of something built in
        return None
    return [
        {
            "name": parameter.name,
            "kind": parameter.kind.name,
            **({} if parameter.default is parameter.empty else {"default": _plain(parameter.default)}),
        }
        for parameter in found
    ]


def _plain(default: object) -> str:
    if isinstance(default, BaseModel):  # a section of the settings, whose fields are compared one by one
        return type(default).__name__
    return ADDRESS.sub("", repr(default))


def settings() -> Iterator[tuple[str, Described]]:
    """Every setting, sections too."""
    yield from _fields("setting ", import_module("reliamq.settings").Settings)
    for backend, (module, name) in BACKENDS.items():
        if has_module(module):
            yield from _fields(f"setting backends.{backend}.", getattr(import_module(module), name))


def _fields(prefix: str, model: type[BaseModel]) -> Iterator[tuple[str, Described]]:
    for name, field in model.model_fields.items():
        default = field.get_default(call_default_factory=True)
        if isinstance(default, BaseModel):
            yield from _fields(f"{prefix}{name}.", type(default))
        else:
            least, most = (_limit(field.metadata, names) for names in (("ge", "gt"), ("le", "lt")))
            yield prefix + name, {"kind": "setting", "default": _plain(default), "least": least, "most": most}


def _limit(rules: Sequence[object], names: Sequence[str]) -> float | None:
    """A bound of what a setting accepts; of a duration, in seconds."""
    for found in (getattr(rule, name) for rule in rules for name in names if hasattr(rule, name)):
        return found.total_seconds() if isinstance(found, timedelta) else float(found)
    return None


def metrics() -> Iterator[tuple[str, Described]]:
    """Every metric with its kind, and the names of labels."""
    if has_module("reliamq.telemetry"):
        module = import_module("reliamq.telemetry.names")
        for value in vars(module).values():
            if isinstance(value, module.Metric):
                yield f"metric {value.in_prometheus}", {"kind": value.kind}
            elif isinstance(value, str) and re.fullmatch(r"(messaging|error|reliamq)\.[\w.]+", value):
                yield f"label {value}", {"kind": "label"}


def routes() -> Iterator[tuple[str, Described]]:
    """Every route of the dashboard."""
    if has_module("reliamq.ui"):
        for route in import_module("reliamq.ui.routes").ROUTES:
            yield f"route {route.method} {route.path}", {"kind": "route"}


def commands(*path: str) -> Iterator[tuple[str, Described]]:
    """Every command that ``reliamq`` has, asked as people do: with ``--help``."""
    context = _asked_for_help(path)
    name = " ".join(("reliamq", *path))
    yield name, {"kind": "command"}
    for number, argument in enumerate(
        parameter for parameter in context.command.params if parameter.param_type_name == "argument"
    ):
        yield (
            f"{name}, argument {number + 1}",
            {"kind": "argument", "required": argument.required, "takes": argument.nargs},
        )
    for option in (parameter for parameter in context.command.params if parameter.param_type_name == "option"):
        default = None if option.required else _plain(option.default)
        shape = {"takes": 0 if option.is_flag else option.nargs, "required": option.required}
        for flag in (*option.opts, *option.secondary_opts):
            yield f"{name} {flag}", {"kind": "flag", "default": default, **shape}
    for command in getattr(context.command, "commands", ()):
        yield from commands(*path, command)


def _asked_for_help(path: tuple[str, ...]) -> Any:
    """The context whose help the command line prints.  The class that prints it is typer's, or click's."""
    home = next(kind for kind in typer.Context.__mro__ if "get_help" in vars(kind))
    asked: list[Any] = []
    original, sys.argv = home.get_help, ["reliamq", *path, "--help"]
    home.get_help = lambda context: asked.append(context) or ""
    try:
        main()
    except SystemExit:
        return asked[0]
    finally:
        home.get_help = original
    raise AssertionError(f"{' '.join(sys.argv)} went on")


if __name__ == "__main__":
    printed, sys.stdout = sys.stdout, sys.stderr  # keeps the help texts out of the result
    json.dump(dict([*names(), *settings(), *metrics(), *routes(), *commands()]), printed, indent=1)
