"""The laws of a backend, as tests: inherit a suite, and give it a backend and a back door.

A *law* is a conformance test. The *back door* reads and writes the store without the backend.

``docs/extending/write-a-backend.md`` shows how. :class:`RegisterConformance` is for a level-1 backend,
:class:`CoordinationConformance` for level 2, with the laws of both.
"""

from rdzv_testing.coordination_laws import CoordinationConformance
from rdzv_testing.register_laws import RegisterConformance
from rdzv_testing.suite import (
    BackDoor,
    ConformanceSuite,
    Power,
    Waiting,
    all_block,
    eventually,
    needs,
    together,
)

__all__ = [
    "BackDoor",
    "ConformanceSuite",
    "CoordinationConformance",
    "Power",
    "RegisterConformance",
    "Waiting",
    "all_block",
    "eventually",
    "needs",
    "together",
]
