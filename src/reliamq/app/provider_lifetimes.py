"""Reports providers whose lifetime or cleanup is not what their signature suggests.

`def unit_of_work(session: AsyncSession | None = None)` looks as if it got the session of each attempt. But it needs no
arguments, so a worker calls it once. It may only read, or be a shared client, so it causes a warning, and
`reliamq.app.deferred_writes` stops it if it leaves writes to its exit code. Writes on a native connection cannot be
observed, so startup fails if a provider with exit code has an optional one.
"""

from __future__ import annotations

import inspect
import logging
import re
import typing
from collections.abc import Collection, Mapping, Sequence

from reliamq.handlers import Handler
from reliamq.handlers.connections import connection_classes
from reliamq.handlers.factories import Factory, must_be_called
from reliamq.handlers.handler import provided_types_of
from reliamq.handlers.hints import item_of, members_of
from reliamq.handlers.idempotency_key import IdempotencyKey
from reliamq.handlers.parameters import with_builtins
from reliamq.handlers.sessions import session_base
from reliamq.settings.tenant import Tenant
from reliamq.spi import ConfigurationError

__all__ = ["check_lifetimes"]

logger = logging.getLogger("reliamq")

CALLED_ONCE = (
    "the provider of {kind} is called once for each worker, without arguments, so its parameter '{name}' never gets "
    "the {wanted} of a message{risk}; to build it for each message, provide an undecorated function or a "
    "@contextmanager or @asynccontextmanager function that takes '{name}: {wanted}' without a default, or to share "
    "one instance, provide a function without parameters that calls it"
)
NOT_FILLED = (
    "the provider of {kind} has a default for its parameter '{name}', which therefore never gets the {wanted} of a "
    "message{risk}; write '{name}: {wanted}' without a default, or set the value with functools.partial"
)
NOT_ENTERED = (
    "the provider of %s is a context manager class, which is instantiated but never entered or exited; provide a "
    "@contextmanager or @asynccontextmanager function that enters and yields it, or else a function that returns it"
)


def check_lifetimes(providers: Mapping[type, object], handlers: Sequence[Handler]) -> Mapping[type, str]:
    """Check the providers that these handlers use. Raises ConfigurationError.

    Returns:
        For each provider whose exit code may be meant for each message but runs at shutdown, the problem and its fix.
    """
    late_exits = {}
    for kind, provider in providers.items():
        users = [handler for handler in handlers if kind in provided_types_of(handler)]
        if users and isinstance(provider, Factory):
            _check_parameters(provider, users, providers, is_shared=False)
        elif users and must_be_called(provider, kind):
            factory = Factory(kind, provider)
            if problem := _check_parameters(factory, users, providers, is_shared=True):
                late_exits[kind] = problem
            if factory.is_own_context_manager:
                logger.warning(NOT_ENTERED, kind.__name__)
    return late_exits


def _check_parameters(
    factory: Factory, users: Sequence[Handler], providers: Mapping[type, object], *, is_shared: bool
) -> str | None:
    builtins = with_builtins({})
    connections = [kind for kind in connection_classes() if kind not in providers]
    transactional = [*connections, *(kind for kind, entry in builtins.items() if entry.effects == "transaction")]
    factories = [kind for kind, other in providers.items() if isinstance(other, Factory) and kind is not factory.kind]
    models = [model for handler in users for model in handler.topic.models if model is not bytes]
    per_attempt = [*connections, *builtins, IdempotencyKey, Tenant, *factories, *models]

    late_exit = None
    for parameter in factory.parameters():
        wanted, is_certain = _find_type(factory, parameter, per_attempt, providers)
        if wanted is None or (not is_shared and _is_filled(factory, parameter, wanted)):
            continue

        exits_at_shutdown = is_shared and factory.has_exit_code
        if exits_at_shutdown:
            risk = ", and its exit code would run only at shutdown, after the messages were acknowledged"
        elif is_certain and wanted in transactional and any(handler.effects == "transaction" for handler in users):
            risk = ", and any writes would be outside the handler's transaction"
        else:
            risk = ""

        template = CALLED_ONCE if is_shared else NOT_FILLED
        problem = template.format(kind=factory.kind.__name__, name=parameter.name, wanted=wanted.__name__, risk=risk)
        if exits_at_shutdown and wanted in connections:
            raise ConfigurationError(problem)
        if exits_at_shutdown and wanted is not Tenant:
            late_exit = problem
        logger.warning("%s", problem)
    return late_exit


def _find_type(
    factory: Factory, parameter: inspect.Parameter, kinds: Collection[type], provided: Collection[type]
) -> tuple[type | None, bool]:
    """Return which of these types a parameter accepts, and whether more than the name of the type is known."""
    try:
        outer = members_of(factory.type_of(parameter))
        members = [typing.get_origin(inner) or inner for hint in outer for inner in members_of(item_of(hint) or hint)]
    except Exception:  # annotations are evaluated here, and a name may be imported only for type checkers
        names = re.findall(r"\w+", str(parameter.annotation))
        return next((kind for kind in kinds if kind.__name__ in names), None), False

    members += [session_base(member) for member in members if session_base(member) and member not in provided]
    return next((kind for kind in kinds if kind in members), None), True


def _is_filled(factory: Factory, parameter: inspect.Parameter, kind: type) -> bool:
    """Return whether each attempt passes an argument. A union, a list or a connection keeps its default."""
    if parameter.default is parameter.empty:
        return True
    return factory.type_hints().get(parameter.name) is kind and kind not in connection_classes()
