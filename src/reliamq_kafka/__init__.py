"""Apache Kafka as a backend of reliamq.  `docs/kafka.md` is its manual."""
