"""An HTTP/1.1 client that can read on after a timeout, as watches and late answers need. ``http.client`` cannot.

Each call has one deadline, and a largest answer.
It needs the package ``httptools``, which the core does not install: list it among your plugin's dependencies.
Deadlines are times of ``time.monotonic()``. Each failure is an ``OSError``. It follows no redirect and uses no proxy.
"""

from rdzv_core.kit.http.connection import Connection, Head
from rdzv_core.kit.http.pool import Pool
from rdzv_core.kit.http.response import NotHttpError

__all__ = ["Connection", "Head", "NotHttpError", "Pool"]
