"""Tests of optional capabilities. Each is skipped for a backend that does not implement its protocol.

The package is private, so that `import *` does not replace a name such as `limits` in a backend's test module.
"""
