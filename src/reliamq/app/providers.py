"""Checks the values of `app.provide`, and creates those that last as long as a worker."""

from __future__ import annotations

import inspect
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack

from reliamq.handlers.factories import Factory, must_be_called, required_parameters
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["check_provided", "open_provided"]


def check_provided(kind: type, value: object) -> None:
    """Raise ConfigurationError unless a value is an instance of a type, or may create one."""
    try:
        is_instance = isinstance(value, kind)
    except TypeError as error:
        raise ConfigurationError(
            f"cannot provide {kind.__name__}, because isinstance() does not accept it; "
            "use an ordinary class, or a Protocol with @typing.runtime_checkable"
        ) from error

    is_factory = callable(value) or isinstance(value, AbstractAsyncContextManager | AbstractContextManager)
    expected = f"a {kind.__name__}, a function that returns one, or a context manager"
    need(is_instance or is_factory, f"provide: the value for {kind.__name__}", expected, value)


async def open_provided(kind: type, provider: object, stack: AsyncExitStack) -> object:
    """Return a worker's value for a type. A `Factory` is returned unchanged, because each attempt calls it."""
    try:
        return await _open(kind, provider, stack)
    except (TypeError, ValueError) as error:
        if not must_be_called(provider, kind) or not (names := required_parameters(provider)):
            raise

        problem = (
            f"the factory of {kind.__name__} declares parameters ({', '.join(names)}), but was called without "
            "arguments, because its decorator or base class may supply them; to build it for each message, provide an "
            "undecorated function that takes these parameters and calls it"
        )
        if isinstance(error, TypeError):
            raise ConfigurationError(problem) from error
        error.add_note(problem)  # a validation error, which may also be about a missing setting
        raise


async def _open(kind: type, provider: object, stack: AsyncExitStack) -> object:
    value = provider() if must_be_called(provider, kind) else provider
    if isinstance(value, (kind, Factory)):
        return value

    if inspect.isawaitable(value):
        value = await value
    elif isinstance(value, AbstractAsyncContextManager):
        value = await stack.enter_async_context(value)
    elif isinstance(value, AbstractContextManager):
        value = stack.enter_context(value)

    if not isinstance(value, kind) and (inspect.isgenerator(value) or inspect.isasyncgen(value)):
        decorator = "contextmanager" if inspect.isgenerator(value) else "asynccontextmanager"
        raise ConfigurationError(
            f"the provider of {kind.__name__} contains yield; decorate it with @contextlib.{decorator}. Unless it has "
            "a required parameter, such as a Delivery, it is entered once for each worker, and not for each message"
        )

    need(isinstance(value, kind), f"the value provided for {kind.__name__}", f"a {kind.__name__}", value)
    return value
