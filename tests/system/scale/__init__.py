"""A system of real size, which the part `scale` tests and `benchmarks.scale` measures."""
