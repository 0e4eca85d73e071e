"""Records each engine that this process creates and each connection that it opens, with the stack."""

import asyncio
import json
import os
import sys
import time
import traceback
from functools import wraps
from pathlib import Path
from weakref import WeakKeyDictionary

import psycopg
from greenlet import getcurrent
from sqlalchemy import Engine

MAX_FRAMES = 40

_creators = WeakKeyDictionary[asyncio.Task, list[str]]()
"""The stack that created each task. Clients connect in tasks of their own, whose stacks do not show the caller."""


def record_to(path: Path) -> None:
    """Append a line of JSON to the file for each engine and connection from now on."""

    def record(kind: str) -> None:
        with path.open("a") as file:
            file.write(json.dumps({"at": time.time(), "pid": os.getpid(), "kind": kind, "stack": _stack()}) + "\n")

    def audit(event: str, arguments: tuple) -> None:
        if event == "socket.connect":
            record(f"connection to {arguments[1]}")
        elif event == "sqlite3.connect" and arguments[0]:  # without a name, it is the scratch space of a spool
            record(f"connection to {arguments[0]}")

    def recorded(function, kind: str):
        @wraps(function)
        def call(*arguments, **options):
            record(kind)
            return function(*arguments, **options)

        return call

    sys.addaudithook(audit)
    Engine.__init__ = recorded(Engine.__init__, "engine")
    psycopg.BaseConnection.__init__ = recorded(psycopg.BaseConnection.__init__, "connection by libpq")
    _remember_task_creators()


def _remember_task_creators() -> None:
    create_task = asyncio.BaseEventLoop.create_task

    def create_and_remember(*arguments, **options) -> asyncio.Task:
        task = create_task(*arguments, **options)
        _creators[task] = _stack()
        return task

    asyncio.BaseEventLoop.create_task = create_and_remember


def _stack() -> list[str]:
    """Return reliamq's frames, innermost first."""
    frames = list(traceback.walk_stack(sys._getframe()))
    if (parent := getcurrent().parent) is not None:  # SQLAlchemy connects in a greenlet
        frames += traceback.walk_stack(parent.gr_frame)

    own = [
        f"{module}:{line} {frame.f_code.co_name}"
        for frame, line in frames
        if (module := frame.f_globals.get("__name__", "")).startswith("reliamq") and ".cli" not in module
    ]
    try:
        task = asyncio.current_task()
    except RuntimeError:  # this thread has no event loop
        task = None
    return [*own, *(_creators.get(task, ()) if task else ())][:MAX_FRAMES]
