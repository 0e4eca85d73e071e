"""Traces one handler call step by step, and aborts it at one step as a crashing process would.

This test tool inspects frames through Python's profiler hook, because nothing else sees every step of an unmodified
handler: awaiting a fake never reaches the event loop, and a plain `def` has no `await`. The frames tell the user's code
from a library's, and give the line to report. Only `crash_matrix` runs it.

A dead process runs no `finally` block, so after the crash every further call from the user's code fails too. Only
`with` blocks exit normally, because a database would roll back their transactions.
"""

from __future__ import annotations

import inspect
import os
import sys
import traceback
import types
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any

from reliamq.testing.crashing.cuts import Line

__all__ = ["Crash", "Watch", "before_statement"]

AWAIT = "an await"
CALL = "a call"
STATEMENT = "a database statement"
END = "the end"
EXITS = ("__exit__", "__aexit__")
_CURRENT: ContextVar[Watch | None] = ContextVar("watch", default=None)
IsCut = Callable[[str, Line | None, Line | None], bool]


class Crash(BaseException):
    """Aborts a handler at a crash point. It is not an `Exception`, so `except Exception` does not catch it."""


class Watch:
    """Traces one handler call, and decides before each step whether to crash.

    The steps are each await, each database statement, each call of a fake, the first call in any other line, and the
    end of the handler.

    Args:
        function: The handler function.
        fakes: Objects that represent other processes, which survive the crash.
        is_cut: Takes the kind of step, its line and the previous line, and returns whether to crash.

    Attributes:
        is_dead: True after the crash.
    """

    def __init__(self, function: Callable[..., Any], fakes: Iterable[object], is_cut: IsCut) -> None:
        self._module = inspect.getmodule(inspect.unwrap(function))
        self._is_cut = is_cut
        self._fakes = {id(fake) for fake in fakes}
        self._seen: set[FrameType] = set()  # the profiler reports a "call" each time a coroutine resumes
        self._user_frames: set[FrameType] = set()
        self._line: Line | None = None
        self.is_dead = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Trace the code that this thread runs in the block, which must not switch to another task."""
        profiler = sys.getprofile()
        tracer = sys.gettrace()
        token = _CURRENT.set(self)
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(profiler)
            if self.is_dead:
                sys.settrace(tracer)
            _CURRENT.reset(token)

    @types.coroutine
    def stepping(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, Any, object]:
        """Run a coroutine for its result, and suspend tracing whenever it yields to other tasks."""
        resume: Callable[[Any], Any] = coroutine.send
        value = None
        while True:
            with self.watching():
                try:
                    awaited = resume(value)
                except StopIteration as finished:
                    return finished.value

            try:
                value = yield awaited
                resume = coroutine.send
            except BaseException as error:  # forwarded to the coroutine
                value = error
                resume = coroutine.throw

    def end(self) -> None:
        """Take the last step.

        Raises:
            Crash: The crash point is here, or the handler has caught an earlier `Crash`.
        """
        self.is_dead = self.is_dead or self._is_cut(END, None, self._line)
        if self.is_dead:
            raise Crash

    def statement(self) -> None:
        if self._line is not None and not self.is_dead:
            self._step(STATEMENT, self._line)

    def _on_event(self, frame: FrameType, event: str, callee: Any) -> None:
        if event == "c_call" and frame in self._user_frames and callee.__name__ not in EXITS:
            self._on_call(frame, CALL, always=False)
        elif event == "call" and frame not in self._seen:
            self._enter(frame)

    def _enter(self, frame: FrameType) -> None:
        caller = frame.f_back
        is_await = bool(frame.f_code.co_flags & inspect.CO_COROUTINE)

        if caller in self._user_frames:
            self._seen.add(frame)
            is_fake = self._is_method_of_fake(frame)
            if self._is_user_code(frame) and not is_fake:
                self._user_frames.add(frame)
            if caller is not None and frame.f_code.co_name not in EXITS:
                self._on_call(caller, AWAIT if is_await else CALL, always=is_await or is_fake)
        elif self._is_user_code(frame) and not self._is_callback(frame):
            self._seen.add(frame)
            self._user_frames.add(frame)

    def _on_call(self, caller: FrameType, step: str, *, always: bool) -> None:
        line = Line(caller.f_code.co_filename, caller.f_lineno)
        if self.is_dead:
            self._die()
        if always or line != self._line:
            self._step(step, line)

    def _step(self, step: str, line: Line) -> None:
        previous = self._line
        self._line = line
        if self._is_cut(step, line, previous):
            self._die()

    def _die(self) -> None:
        # Python removes a profiler that raises. A tracer sees the exception propagate, and reinstalls the profiler.
        self.is_dead = True
        sys.settrace(lambda *_: None)
        for frame in self._user_frames:
            frame.f_trace = self._reinstall_profiler
        raise Crash

    def _reinstall_profiler(self, *_: object) -> Any:
        if _CURRENT.get() is self:
            sys.setprofile(self._on_event)
        return self._reinstall_profiler

    def _is_user_code(self, frame: FrameType) -> bool:
        """Return whether a frame's code is in the handler's package, or in its directory and not a test."""
        module = frame.f_globals.get("__name__") or ""
        handler_module = getattr(self._module, "__name__", "")
        folder, file = os.path.split(frame.f_code.co_filename)
        if module != handler_module and file.startswith(("test_", "conftest")):
            return False

        is_same_folder = folder == os.path.dirname(getattr(self._module, "__file__", None) or "") != ""
        return is_same_folder or module.partition(".")[0] == handler_module.partition(".")[0]

    def _is_callback(self, frame: FrameType) -> bool:
        """Return whether a library that the user's code has called is calling back. That is not a step."""
        return any(caller in self._user_frames for caller, _ in traceback.walk_stack(frame))

    def _is_method_of_fake(self, frame: FrameType) -> bool:
        code = frame.f_code
        return code.co_argcount > 0 and id(frame.f_locals.get(code.co_varnames[0])) in self._fakes


def before_statement(*_: object) -> None:
    """Listen to SQLAlchemy's `before_cursor_execute` event, and take a step if a traced handler is running."""
    if (watch := _CURRENT.get()) is not None:
        watch.statement()
