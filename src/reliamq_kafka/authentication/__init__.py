"""Supplies the passwords and tokens for SASL. The exchange with a broker is in `wire`."""
