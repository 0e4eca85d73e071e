"""Loads the application that a user names as `MODULE:APP`, and sets up its logging.

A failed import is reported in one line, with the module, the error and its location in the user's code. Set
`RELIAMQ_TRACEBACK` to print the full traceback as well.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from types import ModuleType

import anyio

from reliamq.app import Internals, Reliamq
from reliamq.brokers import brokers_of
from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.output.terminal import TRACEBACK_VARIABLE, fail, print_notice
from reliamq.cli.runner import run_async
from reliamq.settings import masked
from reliamq.settings.app_path import is_app_path
from reliamq.spi import ReliamqError
from reliamq.telemetry import JsonFormatter, MessageFilter, TextFormatter
from reliamq.telemetry.logs import enable_loggers

__all__ = [
    "InvalidApplication",
    "check_topic",
    "exiting_if_invalid",
    "find_memory_broker",
    "import_beside_workers",
    "import_shared_app",
    "load_app",
    "load_app_to_change",
    "load_shared_app",
    "log_to_stderr",
]


class InvalidApplication(Exception):
    """The application cannot be loaded. Its cause, if any, is the error of the import."""


@contextmanager
def exiting_if_invalid() -> Iterator[None]:
    """Print the message of an `InvalidApplication` from the block, and exit with code 2."""
    try:
        yield
    except InvalidApplication as error:
        if error.__cause__ is not None and os.environ.get(TRACEBACK_VARIABLE):
            traceback.print_exception(error.__cause__)
        fail(str(error))


def load_app(target: str) -> Reliamq:
    """Import the application that `target` names, such as `orders:app`. Exit with code 2 on failure."""
    with exiting_if_invalid():
        return _import_app(target)


def load_shared_app(target: str, *, is_server: bool = False) -> Reliamq:
    """Like `load_app`, but also exit with code 2 if a broker cannot be shared between processes.

    This also looks up the topics of its schedules, except for a server, which does so in its own event loop.
    """
    with exiting_if_invalid():
        app = import_shared_app(target)

    if app.schedules and not is_server:
        anyio.run(Internals(app).prepare_query)
    return app


def import_shared_app(target: str) -> Reliamq:
    """Do what `load_shared_app` does for a server, but raise `InvalidApplication` and print nothing."""
    app = _import_app(target)
    if (url := find_memory_broker(app)) is not None:
        raise InvalidApplication(
            f"{url} is in the memory of one process, so this command cannot reach it; "
            "use embedded:///file.db or a networked broker"
        )
    return app


def import_beside_workers(target: str, stop_workers: Callable[[], None]) -> None:
    """Import the application while workers do. Exit with code 2 if it also fails after `stop_workers`.

    Concurrent imports can collide, for example if the application creates its own tables when it is imported.
    """
    with exiting_if_invalid():
        try:
            _import_app(target)
        except InvalidApplication as error:
            stop_workers()
            try:
                _import_app(target)
            except InvalidApplication:
                raise error from error.__cause__  # the second error may only be a result of the first


def load_app_to_change(target: str) -> Reliamq:
    """Like `load_shared_app`, but also exit with code 2 if a server belongs to another environment.

    This is for a command that changes a broker without opening the application.
    """
    app = load_shared_app(target)
    run_async(Internals(app).prepare_change)
    return app


def find_memory_broker(app: Reliamq) -> str | None:
    """Return the masked URL of a broker that processes cannot share. Raises InvalidApplication for invalid settings."""
    try:
        backends = brokers_of(app.backend).backends()
    except ReliamqError as error:
        raise InvalidApplication(str(error)) from None

    urls = (masked(backend.url) for backend in backends if not backend.capabilities.shared_between_processes)
    return next(urls, None)


def check_topic(app: Reliamq, name: str) -> None:
    """Exit with code 2 if the application has no topic with this name."""
    if name not in app.topics:
        fail(f"the application has no topic '{name}'; it has {', '.join(app.topics) or 'none'}")


def log_to_stderr(target: str, level: LogLevel | None, log_format: LogFormat | None) -> None:
    """Send the logs of reliamq and the application to stderr, along with the warnings of other packages.

    Call this after loading the application. If the application has configured logging, its handlers are kept.

    Args:
        target: The application, as `MODULE:APP`.
        level: The log level. None keeps the application's configuration, or uses info if there is none.
        log_format: The log format. None keeps the application's configuration, or uses text if there is none.
    """
    enable_loggers()
    root = logging.getLogger()
    # opentelemetry-instrument adds a handler that only exports, which is not the application's configuration
    if all(type(handler).__module__.startswith("opentelemetry.") for handler in root.handlers):
        root.addHandler(logging.StreamHandler())
        root.setLevel(logging.WARNING)  # broker clients log every heartbeat at lower levels
        level = level or LogLevel.INFO
        log_format = log_format or LogFormat.TEXT

    for handler in root.handlers:
        handler.addFilter(MessageFilter())
        if log_format is not None and isinstance(handler, logging.StreamHandler):
            handler.setFormatter(JsonFormatter() if log_format is LogFormat.JSON else TextFormatter())

    if log_format is not None and not any(isinstance(handler, logging.StreamHandler) for handler in root.handlers):
        print_notice("--log-format has no effect, because the application's root logger has no StreamHandler")
    if log_format is LogFormat.JSON:
        logging.captureWarnings(True)

    if level is not None:
        package = target.partition(":")[0].partition(".")[0]
        for name in ("reliamq", package):
            logging.getLogger(name).setLevel(level.upper())


def _import_app(target: str) -> Reliamq:
    module_name, _, attribute = target.partition(":")
    _check_target(target, module_name, attribute)

    if "" not in sys.path:
        sys.path.insert(0, "")  # the working directory
    module = _import_module(module_name)

    try:
        app = attrgetter(attribute)(module)  # the attribute may be a dotted path
    except AttributeError:
        raise InvalidApplication(f"module '{module_name}' has no '{attribute}'") from None
    if not isinstance(app, Reliamq):
        kind = type(app).__name__
        raise InvalidApplication(f"'{attribute}' in module '{module_name}' is not a Reliamq, but of type {kind}")
    return app


def _check_target(target: str, module_name: str, attribute: str) -> None:
    """Raise InvalidApplication unless `target` is `MODULE:APP`, with a correction if it looks like a file path."""
    module = module_name.removesuffix(".py").replace("\\", "/").strip("./").replace("/", ".")
    if not is_app_path(f"{module}:{attribute or 'app'}"):
        raise InvalidApplication(f"'{target}' is not MODULE:APP; write something like orders:app")
    if module != module_name or not attribute:
        raise InvalidApplication(f"'{target}' is not MODULE:APP; write {module}:{attribute or 'app'}")


def _import_module(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # an import runs arbitrary code, whose SystemExit must not end the command silently
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            text = f"there is no module '{error.name}' in the working directory or the installed packages"
        else:
            text = f"module '{name}' cannot be imported: {_describe_import_error(error)}"
        raise InvalidApplication(text) from error


def _describe_import_error(error: BaseException) -> str:
    message = " ".join(str(error.msg if isinstance(error, SyntaxError) else error).split())
    description = f"{type(error).__name__}: {message}"

    if location := _location_in_user_code(error):
        description += f" ({location})"
    if not os.environ.get(TRACEBACK_VARIABLE):
        description += f"; set {TRACEBACK_VARIABLE}=1 for the traceback"
    return description


def _location_in_user_code(error: BaseException) -> str | None:
    """Return the innermost file and line of the user's code in an error's traceback, if there is one."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}"

    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_user_code(frame.filename)]
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else None


def _is_user_code(file: str) -> bool:
    """Return whether a file is outside the standard library, the installed packages and reliamq."""
    paths = sysconfig.get_paths()
    library_prefixes = {"<", *(f"{paths[name]}{os.sep}" for name in ("stdlib", "purelib", "platlib"))}
    return not file.startswith((*library_prefixes, f"{Path(__file__).parent.parent}{os.sep}"))
