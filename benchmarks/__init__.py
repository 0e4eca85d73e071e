"""Benchmarks: reliamq beside bare clients and peers, in one run.  ``python -m benchmarks --help`` lists the parts."""
