"""Topics: encoding and decoding of message bodies."""
