"""Follows one call of a handler from step to step, and ends it at one of them as a dying process would.

It uses Python's hook for profilers, because an `await` of a fake never reaches the event loop, and a plain `def`
has no `await`.  A dead process runs no `finally`.  So after the cut every further call from the user's code fails
too.  Only `with` blocks are left in order, because a database would roll their transactions back.
"""

from __future__ import annotations

import inspect
import os
import sys
import types
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType
from typing import Any

from reliamq.testing.crashing.cuts import Line

__all__ = ["Crash", "Watch", "before_statement"]

AWAIT, CALL, STATEMENT, END = "an await", "a call", "a database statement", "the end"
EXITS = ("__exit__", "__aexit__")
_CURRENT: ContextVar[Watch | None] = ContextVar("watch", default=None)
IsCut = Callable[[str, Line | None, Line | None], bool]


class Crash(BaseException):
    """Ends a handler at a cut.  It is no Exception, so that `except Exception` does not see it."""


class Watch:
    """Asks `is_cut(step, its line, the line before)` before each step of one call of a handler.

    Steps are each await, database statement and call of a fake, the first call in any other line, and the end.
    fakes: objects that stand for other processes, which do not die with this one.  is_dead: the cut was made.
    """

    def __init__(self, function: Callable[..., Any], fakes: Iterable[object], is_cut: IsCut) -> None:
        self._module, self._is_cut = inspect.getmodule(inspect.unwrap(function)), is_cut
        self._fakes = {id(one) for one in fakes}
        self._seen: set[FrameType] = set()  # a coroutine is "called" again each time it goes on
        self._users: set[FrameType] = set()
        self._line: Line | None = None
        self.is_dead = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the code that this thread runs in the block.  It must not switch to another task meanwhile."""
        profiler, tracer, token = sys.getprofile(), sys.gettrace(), _CURRENT.set(self)
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(profiler)
            if self.is_dead:
                sys.settrace(tracer)
            _CURRENT.reset(token)

    @types.coroutine
    def stepping(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, Any, None]:
        """Run a coroutine, and watch it only between its suspensions, in which other tasks run."""
        go_on: Callable[[Any], Any] = coroutine.send
        answer = None
        while True:
            with self.watching():
                try:
                    waited_for = go_on(answer)
                except StopIteration:
                    return
            try:
                answer, go_on = (yield waited_for), coroutine.send
            except BaseException as error:  # it is passed on
                answer, go_on = error, coroutine.throw

    def end(self) -> None:
        """Take the last step.  Raises Crash also if the handler has caught the first one."""
        self.is_dead = self.is_dead or self._is_cut(END, None, self._line)
        if self.is_dead:
            raise Crash

    def statement(self) -> None:
        if self._line is not None and not self.is_dead:
            self._step(STATEMENT, self._line)

    def _on_event(self, frame: FrameType, event: str, callee: Any) -> None:
        if event == "c_call" and frame in self._users and callee.__name__ not in EXITS:
            self._calls(frame, CALL, always=False)
        elif event == "call" and frame not in self._seen:
            self._enter(frame)

    def _enter(self, frame: FrameType) -> None:
        caller, is_await = frame.f_back, bool(frame.f_code.co_flags & inspect.CO_COROUTINE)
        if caller in self._users:
            self._seen.add(frame)
            is_fake = self._is_of_a_fake(frame)
            if self._is_users(frame) and not is_fake:
                self._users.add(frame)
            if caller is not None and frame.f_code.co_name not in EXITS:
                self._calls(caller, AWAIT if is_await else CALL, always=is_await or is_fake)
        elif self._is_users(frame) and not self._users.intersection(_stack_of(frame)):  # libraries call no steps
            self._seen.add(frame)
            self._users.add(frame)

    def _calls(self, caller: FrameType, step: str, *, always: bool) -> None:
        line = Line(caller.f_code.co_filename, caller.f_lineno)
        if self.is_dead:
            self._die()
        if always or line != self._line:
            self._step(step, line)

    def _step(self, step: str, line: Line) -> None:
        last, self._line = self._line, line
        if self._is_cut(step, line, last):
            self._die()

    def _die(self) -> None:
        # Python removes a profiler that raises.  A tracer sees the exception arrive, and puts the profiler back
        self.is_dead = True
        sys.settrace(lambda *_: None)
        for frame in self._users:
            frame.f_trace = self._watch_again
        raise Crash

    def _watch_again(self, *_: object) -> Any:
        if _CURRENT.get() is self:
            sys.setprofile(self._on_event)
        return self._watch_again

    def _is_users(self, frame: FrameType) -> bool:
        """Return whether code is in the handler's package, or beside its file and not a test."""
        name, own = frame.f_globals.get("__name__") or "", getattr(self._module, "__name__", "")
        folder, file = os.path.split(frame.f_code.co_filename)
        if name != own and file.startswith(("test_", "conftest")):
            return False
        is_beside = folder == os.path.dirname(getattr(self._module, "__file__", None) or "") != ""
        return is_beside or name.partition(".")[0] == own.partition(".")[0]

    def _is_of_a_fake(self, frame: FrameType) -> bool:
        code = frame.f_code
        return code.co_argcount > 0 and id(frame.f_locals.get(code.co_varnames[0])) in self._fakes


def _stack_of(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def before_statement(*_: object) -> None:
    """Take a step if a handler runs.  This listens to SQLAlchemy's event `before_cursor_execute`."""
    if (watch := _CURRENT.get()) is not None:
        watch.statement()
