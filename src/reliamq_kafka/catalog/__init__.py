"""reliamq's internal topics on a Kafka cluster: declared groups, dead letters and checkpoints."""
