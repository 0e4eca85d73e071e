"""The fork server imports this module, so that its children do not repeat these imports."""

import gc
from importlib import import_module

from reliamq.cli.commands import COMMANDS, command

MODULES = [
    *(
        "reliamq.cli.processes.worker_pool",
        "reliamq.history.recording",
        "reliamq.idempotency",
        "reliamq.stores.database",
    ),
    *("reliamq_embedded.backend", "reliamq_embedded.plugin", "reliamq_kafka.backend"),
    *("pytest", "aiosqlite", "psycopg", "asyncpg", "pymysql", "anyio._backends._asyncio"),
    "tests.support.forked_cli",
]

for module in MODULES:
    import_module(module)
for name in COMMANDS:
    command(name)

gc.freeze()  # otherwise a collection in a child would copy every page of the shared heap
