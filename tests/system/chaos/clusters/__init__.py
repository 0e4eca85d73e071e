"""The brokers and the database, as clusters of simulated hosts."""

from importlib import import_module

_CLASSES = {
    "kafka": "kafka.Kafka",
    "rabbitmq": "rabbitmq.Rabbitmq",
    "redis": "redis.RedisSentinel",
    "nats": "nats.Nats",
    "postgresql": "postgresql.PostgresqlBroker",
    "postgresql-shared": "postgresql.SharedPostgresql",
    "embedded": "embedded.Embedded",
}
BROKERS = list(_CLASSES)


def broker_class(name):
    module, class_name = _CLASSES[name].split(".")
    return getattr(import_module(f"{__name__}.{module}"), class_name)
