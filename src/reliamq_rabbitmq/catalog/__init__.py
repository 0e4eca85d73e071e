"""What reliamq creates on a RabbitMQ cluster: queues and exchanges, size limits, checkpoints and dead letters."""
