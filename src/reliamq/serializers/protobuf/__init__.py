"""Protobuf. Only `reliamq.serializers.Protobuf` imports this package, when it is used."""
