"""What several tests of the launcher need."""

from __future__ import annotations

import importlib.util
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec
from typing import Any

from tests.engine.runtime.handlers import HandlerCluster, Stores

if importlib.util.find_spec("torch") is not None:
    import torch.distributed as dist

    from rdzv_launcher.handler import TorchrunHandler

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def called_from(module: str, call: Callable[[], Any]) -> Any:
    """Call through a frame that says it is of this module."""
    names = {"call": call, "__spec__": ModuleSpec(module, None)}
    exec("answer = call()", names)
    return names["answer"]


def torchrun_handler(cluster: HandlerCluster, *arguments: Any, **more: Any) -> TorchrunHandler:
    """Add a node, and wrap its handler as torchrun gets it."""
    handler = TorchrunHandler(cluster.node(*arguments, **more).handler, "redis")

    # A join installs signal handlers. They stay unless the test also shuts the handler down in the main thread.
    cluster.clean_ups.callback(handler._signals.restore)
    return handler


def hash_stores() -> Stores:
    """Rank 0's store without a network."""

    class HashStores(Stores):
        shared = dist.HashStore()

        def connect(self, assignment: Any, address: Any) -> Any:
            return dist.PrefixStore(assignment.round_id, self.shared)

    return HashStores()


@dataclass
class LeaveRecorder:
    """Stands in for the call that withdraws a node, and notes its arguments."""

    reasons: list[str] = field(default_factory=list)
    kinds: list[str] = field(default_factory=list)

    def __call__(self, reason: str, kind: str) -> None:
        self.reasons.append(reason)
        self.kinds.append(kind)


def kill(number: int) -> None:
    """Send the main thread a signal. One to the process may reach another thread, and later, when nobody handles it."""
    signal.pthread_kill(threading.main_thread().ident, number)
    time.sleep(0)  # a bytecode boundary, where Python runs the handler
