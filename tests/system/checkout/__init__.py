"""Tests of `examples/checkout`."""
