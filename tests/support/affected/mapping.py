"""The parts of `make test-full` that a changed file affects.

Nearly every part runs nearly every package. The map names the parts that test what is particular to a package.
"""

from pathlib import PurePosixPath

from tests.support.selection import CLUSTER_PARTS, PARTS

DATABASES = ("postgresql", "mysql", "mariadb")
BROKERS = (*CLUSTER_PARTS, "postgresql")
EVERY_BACKEND = ("upgrade", "migration", "system")
STORED_STATE = ("core", "integrations", "system", "upgrade", *DATABASES)
WEB = ("integrations", "tutorial")

PARTS_BY_PATH = {
    "src/reliamq/app": PARTS,
    "src/reliamq/asgi.py": WEB,
    "src/reliamq/asyncapi": ("core", "integrations", "tutorial"),
    "src/reliamq/brokers": ("core", *BROKERS, *EVERY_BACKEND),
    "src/reliamq/claim_check": ("core", "object-store", "upgrade"),
    "src/reliamq/cli": ("core", "integrations", "system", "tutorial", "upgrade"),
    "src/reliamq/consuming": ("core", "scale", *BROKERS, *EVERY_BACKEND),
    "src/reliamq/database": (*STORED_STATE, "scale", "tracing"),
    "src/reliamq/deployment": (*STORED_STATE, *BROKERS, "migration", "scale"),
    "src/reliamq/django": (*WEB, *DATABASES),
    "src/reliamq/durability": (*STORED_STATE, *BROKERS),
    "src/reliamq/encryption": ("core", "upgrade"),
    "src/reliamq/extensions": ("core", "integrations", "system"),
    "src/reliamq/fastapi": WEB,
    "src/reliamq/group_catalog": ("core", "integrations", *BROKERS, *EVERY_BACKEND),
    "src/reliamq/handlers": ("core", "integrations", "tutorial"),
    "src/reliamq/history": (*STORED_STATE, *BROKERS, "browser"),
    "src/reliamq/idempotency": (*STORED_STATE, "tracing"),
    "src/reliamq/litestar.py": WEB,
    "src/reliamq/logkit": ("core", "nats", "postgresql", *EVERY_BACKEND),
    "src/reliamq/maintenance": ("core", "system", "scale"),
    "src/reliamq/monitoring": ("core", "integrations", "browser"),
    "src/reliamq/operations": (*STORED_STATE, *BROKERS),
    "src/reliamq/outages.py": (*STORED_STATE, *BROKERS),
    "src/reliamq/outbox": (*STORED_STATE, "scale", "tracing"),
    "src/reliamq/parts": ("core", *BROKERS, *EVERY_BACKEND),
    "src/reliamq/publishing": ("core", *BROKERS, *EVERY_BACKEND),
    "src/reliamq/runtime": PARTS,
    "src/reliamq/sagas": STORED_STATE,
    "src/reliamq/schedules": STORED_STATE,
    "src/reliamq/serializers": ("core", "registry", "upgrade"),
    "src/reliamq/settings": ("core", "integrations", "tutorial", "upgrade"),
    "src/reliamq/spi": PARTS,
    "src/reliamq/starlette.py": WEB,
    "src/reliamq/stores": (*STORED_STATE, "scale"),
    "src/reliamq/sync": ("core", *WEB),
    "src/reliamq/telemetry": ("core", "tracing"),
    "src/reliamq/tenancy": STORED_STATE,
    "src/reliamq/testing": ("core", "integrations", "tutorial"),
    "src/reliamq/testing/conformance": ("core", "upgrade", *BROKERS),
    "src/reliamq/topics": ("core", "integrations", "registry", "upgrade"),
    "src/reliamq/ui": ("core", "integrations", "browser", "upgrade"),
    "src/reliamq/web": (*WEB, "scale"),
    "src/reliamq_embedded": ("core", "integrations", *EVERY_BACKEND),
    "src/reliamq_kafka": ("kafka", "registry", "scale", *EVERY_BACKEND),
    "src/reliamq_nats": ("nats", *EVERY_BACKEND),
    "src/reliamq_postgresql": ("postgresql", *EVERY_BACKEND),
    "src/reliamq_rabbitmq": ("rabbitmq", "scale", *EVERY_BACKEND),
    "src/reliamq_redis": ("redis", "valkey", "scale", *EVERY_BACKEND),
    "src": PARTS,
    "tests/support": PARTS,
    "tests/support/affected": (),
    "constraints.txt": PARTS,
    "pyproject.toml": PARTS,
    ".github": ("system",),
    "benchmarks": ("system",),
    "docs": ("browser", "tutorial"),
    "examples": ("tutorial",),
    "mkdocs.yml": ("browser",),
    "monitoring": ("core",),
    "README.md": ("tutorial",),
}
"""The longest matching path applies."""


def affected_parts(changed, list_modules):
    """Return the parts that the changed files affect, in the order of `PARTS`.

    Args:
        changed: Paths from the root of the repository.
        list_modules: Returns the parts of each test module. It is slow, and only called for a change of the tests.
    """
    found = {part for path in changed for part in _parts_of(PurePosixPath(path), list_modules)}
    return [part for part in PARTS if part in found]


def _parts_of(path, list_modules):
    for candidate in map(str, (path, *path.parents)):
        if candidate in PARTS_BY_PATH:
            return PARTS_BY_PATH[candidate]

    if not path.is_relative_to("tests"):
        return ()

    modules = list_modules()
    if str(path) in modules:
        return modules[str(path)]

    for folder in path.parents:  # any other file supports the nearest tests
        if nearest := [parts for module, parts in modules.items() if module.startswith(f"{folder}/")]:
            return set().union(*nearest)
    return ()
