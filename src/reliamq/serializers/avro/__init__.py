"""Avro, on fastavro. Only `reliamq.serializers.Avro` imports this package, when it is used."""
