"""The AMQP layer: connections, channels, and the encoding of messages."""
