"""Loads the application that a user names as `MODULE:APP`, or prints one line that says why it cannot be loaded.

The line names the module, the error, and the place in the user's own code.  If the environment variable
`RELIAMQ_TRACEBACK` is set, the whole traceback is printed too.
"""

from __future__ import annotations

import importlib
import logging
import os
import sys
import sysconfig
import traceback
from operator import attrgetter
from pathlib import Path
from types import ModuleType

from reliamq.app import Reliamq
from reliamq.brokers import each_backend
from reliamq.cli.arguments import LogFormat, LogLevel
from reliamq.cli.terminal import TRACEBACK, refuse, say
from reliamq.settings import masked
from reliamq.spi import ReliamqError
from reliamq.telemetry import JsonFormatter, MessageFilter, TextFormatter
from reliamq.telemetry.logs import enable_loggers

__all__ = ["check_topic", "load_app", "load_shared_app", "log_to_stderr"]


def load_app(target: str) -> Reliamq:
    """Import the application that `target` names, such as `orders:app`.  Exit with 2 if that fails."""
    module_name, _, attribute = target.partition(":")
    _check_name(target, module_name, attribute)
    if "" not in sys.path:
        sys.path.insert(0, "")  # the working directory
    module = _import(module_name)
    try:
        app = attrgetter(attribute)(module)  # the attribute may have dots
    except AttributeError:
        refuse(f"module '{module_name}' has no '{attribute}'")
    if not isinstance(app, Reliamq):
        refuse(f"'{attribute}' in module '{module_name}' is not a Reliamq, but of type {type(app).__name__}")
    return app


def load_shared_app(target: str) -> Reliamq:
    """Import an application as `load_app` does.  Exit with 2 unless several processes can use its broker."""
    app = load_app(target)
    try:
        private = [one for one in each_backend(app.backend) if not one.capabilities.shared_between_processes]
    except ReliamqError as error:
        refuse(str(error))
    if private:
        refuse(
            f"{masked(private[0].url)} is in the memory of one process, and this command is another; "
            "use embedded:///file.db or a networked broker"
        )
    return app


def check_topic(app: Reliamq, name: str) -> None:
    """Exit with 2 if the application has no topic with this name."""
    if name not in app.topics:
        refuse(f"the application has no topic '{name}'; it has {', '.join(app.topics) or 'none'}")


def log_to_stderr(target: str, level: LogLevel | None, form: LogFormat | None) -> None:
    """Print on stderr what reliamq and the application log, and the warnings of other packages.

    If the application has set up logging itself, its handlers stay.  So it must be loaded already.
    target: the application, as `MODULE:APP`.  level: if None, it is info, or what the application has set.
    form: if None, it is text, or what the application has set.
    """
    enable_loggers()
    root = logging.getLogger()
    if not root.handlers:  # it has not
        logging.basicConfig(level=logging.WARNING)  # clients of brokers log every heartbeat
        level, form = level or LogLevel.INFO, form or LogFormat.TEXT
    for handler in root.handlers:
        handler.addFilter(MessageFilter())
        if form is not None and isinstance(handler, logging.StreamHandler):
            handler.setFormatter(JsonFormatter() if form is LogFormat.JSON else TextFormatter())
    if form is not None and not any(isinstance(handler, logging.StreamHandler) for handler in root.handlers):
        say("--log-format has no effect, because the application's root logger has no StreamHandler")
    if form is LogFormat.JSON:
        logging.captureWarnings(True)
    if level is not None:
        for name in ("reliamq", target.partition(":")[0].partition(".")[0]):
            logging.getLogger(name).setLevel(level.upper())


def _check_name(target: str, module_name: str, attribute: str) -> None:
    """Exit with 2 if `target` is not `MODULE:APP`.  module_name, attribute: its text before and after the colon."""
    module = module_name.removesuffix(".py").replace("\\", "/").strip("./").replace("/", ".")
    if not all(part.isidentifier() for part in f"{module}.{attribute or 'app'}".split(".")):
        refuse(f"'{target}' is not MODULE:APP; write something like orders:app")
    if module != module_name or not attribute:
        refuse(f"'{target}' is not MODULE:APP; write {module}:{attribute or 'app'}")


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # an import runs any code, and its SystemExit must not end this process in silence
        if os.environ.get(TRACEBACK):
            traceback.print_exc()
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            refuse(f"there is no module '{error.name}' here or among what is installed")
        refuse(f"module '{name}' cannot be imported: {_fault(error)}")


def _fault(error: BaseException) -> str:
    more = "" if os.environ.get(TRACEBACK) else f"; set {TRACEBACK}=1 for the traceback"
    where = _where(error)
    at = f" ({where})" if where else ""
    said = " ".join(str(error.msg if isinstance(error, SyntaxError) else error).split())
    return f"{type(error).__name__}: {said}{at}{more}"


def _where(error: BaseException) -> str | None:
    """Return the file and line of the user's own code at which an error happened, or None if it was elsewhere."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{error.filename}:{error.lineno}"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_the_users(frame.filename)]
    return f"{frames[-1].filename}:{frames[-1].lineno}" if frames else None


def _is_the_users(file: str) -> bool:
    """Return whether a file is the user's own, and not part of Python, of an installed package or of reliamq."""
    paths = sysconfig.get_paths()
    others = {"<", *(f"{paths[name]}{os.sep}" for name in ("stdlib", "purelib", "platlib"))}
    return not file.startswith((*others, f"{Path(__file__).parent.parent}{os.sep}"))
