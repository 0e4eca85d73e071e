"""The RabbitMQ backend of reliamq."""
