"""The Apache Kafka backend of reliamq. See `docs/brokers/kafka.md`."""
