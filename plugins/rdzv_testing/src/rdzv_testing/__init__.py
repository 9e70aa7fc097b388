"""Tests for authors of backends, and a store in memory.

* :mod:`rdzv_testing.conformance`: the conformance tests of a backend, as a test class to inherit.
* :mod:`rdzv_testing.memory`: a store in memory that passes them all, and can simulate failures.

This package itself imports nothing, since pytest loads its plugin in every session.
"""
