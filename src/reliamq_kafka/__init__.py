"""The Apache Kafka backend of reliamq. See `docs/kafka.md`."""
