"""The laws of level 2. Each module has those on one subject, and :class:`CoordinationConformance` has them all.

They use the real clock. A value must not expire before its TTL, and must be gone ``soon`` after it.
"""

from __future__ import annotations

from typing import ClassVar

from rdzv_testing.coordination_laws._base import BRIEF, ids, read  # noqa: F401 - a backend's own tests may use them
from rdzv_testing.coordination_laws._failures import FailureLaws
from rdzv_testing.coordination_laws._lease import LeaseLaws
from rdzv_testing.coordination_laws._records import RecordLaws
from rdzv_testing.coordination_laws._retention import RetentionLaws
from rdzv_testing.coordination_laws._waits import WaitLaws

__all__ = ["CoordinationConformance"]


# pytest runs the laws of the last base first.
class CoordinationConformance(FailureLaws, RetentionLaws, WaitLaws, LeaseLaws, RecordLaws):
    """The tests of a level-2 backend, with those of level 1."""

    ttl: ClassVar[float] = 0.6
    """The TTL in laws about expiry, in seconds. Raise it for a slow backend."""
    notice: ClassVar[float] = 1.0
    """Seconds to notice an expiry or wake a blocked call, as in the contract."""
    late_notice: ClassVar[float | None] = None
    """Seconds after an expiry from which a new client knows of it at once. None skips that law."""
    reconnect: ClassVar[float | None] = None
    """Seconds to replace connections that the back door's ``forget_connections()`` has ended. None skips that law."""
    is_patient: ClassVar[bool] = False
    """Runs the law about a slow store. The back door needs ``slow_down()``, ``connections_made()`` and ``mend()``."""
