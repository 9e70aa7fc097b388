"""Makes the handlers of one run: ours, or torch's own as a control."""

from __future__ import annotations

import subprocess
import sys
import warnings
from importlib import import_module
from typing import Any

from rdzv_testing.suite import Waiting

BACKENDS = ["redis", "etcd-v3", "etcd-v2", "etcd", "c10d"]
CONTROL = "torch-c10d"

SOON = 60.0
"""Seconds within which what must happen has happened, also on a busy machine."""

NODE_PROGRAM = """
import sys, threading
from {package} import RendezvousParameters, rendezvous_handler_registry

handler = rendezvous_handler_registry.create_handler(RendezvousParameters(**{arguments!r}))
threading.Thread(target=handler.next_rendezvous, daemon=True).start()
sys.stdin.read()  # ends with the test's process
"""


class Run:
    """One run id at one endpoint.

    Attributes:
        api: The package whose classes the handlers use: ours, or torch's.
    """

    def __init__(self, backend: str, endpoint: str, run_id: str) -> None:
        self.is_control = backend == CONTROL
        self.api = import_module("torch.distributed.elastic.rendezvous" if self.is_control else "rdzv_core")
        self._place = {"backend": backend.removeprefix("torch-"), "endpoint": endpoint, "run_id": run_id}
        self._handlers: list[Any] = []
        self._processes: list[subprocess.Popen] = []

    def arguments(self, min_nodes: int, max_nodes: int, **options: Any) -> dict[str, Any]:
        """Return the arguments of ``RendezvousParameters``."""
        nodes = {"min_nodes": min_nodes, "max_nodes": max_nodes, "local_addr": "127.0.0.1"}
        defaults = {"last_call_timeout": 600, "scale_up_delay": 0}  # torch ignores the second
        return self._place | nodes | defaults | options

    def unheld_handler(self, min_nodes: int, max_nodes: int, **options: Any) -> Any:
        """Return a handler to which only the caller has a reference."""
        parameters = self.api.RendezvousParameters(**self.arguments(min_nodes, max_nodes, **options))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The rendezvous backend 'etcd' is deprecated")
            return self.api.rendezvous_handler_registry.create_handler(parameters)

    def handlers(self, count: int, min_nodes: int, max_nodes: int, **options: Any) -> list[Any]:
        """Return handlers that are shut down at the end of the test."""
        handlers = [self.unheld_handler(min_nodes, max_nodes, **options) for _ in range(count)]
        self._handlers += handlers
        return handlers

    def join_in_a_process(self, min_nodes: int, max_nodes: int, **options: Any) -> subprocess.Popen:
        """Start a node that joins once, and that the test can kill. It never hosts the store of c10d."""
        arguments = self.arguments(min_nodes, max_nodes, is_host=False, **options)
        program = NODE_PROGRAM.format(package=self.api.__name__, arguments=arguments)
        process = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE)
        self._processes.append(process)
        return process

    def end(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()
        while self._handlers:
            self._handlers.pop().shutdown()


def start_joins(handlers: list[Any]) -> list[Waiting]:
    return [Waiting(handler.next_rendezvous) for handler in handlers]


def results_of(joins: list[Waiting]) -> list[Any]:
    return [join.result(within=SOON) for join in joins]


def meet(handlers: list[Any]) -> list[Any]:
    """Let all handlers join at once, and return their results."""
    return results_of(start_joins(handlers))
