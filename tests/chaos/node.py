"""A program that uses a handler as a launcher does, and writes down what it returns.

Its arguments are the file for that, the handler's parameters as JSON, and the name of a bug to plant, if any.
"""

from __future__ import annotations

import json
import logging
import random
import signal
import sys
import time
from typing import IO
from unittest import mock

from rdzv_core import DynamicRendezvousHandler, RendezvousParameters, get_rendezvous_handler
from rdzv_core.api import Observers

STEP_SECONDS = 0.1
STOP_SECONDS = (0, 0, 0.5)
"""How long workers take to stop. A round that does not wait for slow ones overlaps with them."""
SLOW_STOP_SECONDS = 5


def work_in_next_round(handler: DynamicRendezvousHandler, output: IO[str], bug: str) -> None:
    info = handler.next_rendezvous()
    result = {
        "round": handler.round,
        "master_addr": info.bootstrap_store_info.master_addr,
        "master_port": info.bootstrap_store_info.master_port,
        "rank": min(info.rank, 1) if bug == "double rank" else info.rank,
        "size": info.world_size,
        "began": time.monotonic(),
    }

    def write(event: str, at: float) -> None:
        output.write(json.dumps({"event": event, "at": at, "result": result}) + "\n")

    while True:
        asked_at = time.monotonic()  # before the call, because the process may be frozen after it
        if handler.num_nodes_waiting() and bug != "ignores restarts":
            break
        write("works", asked_at)
        time.sleep(STEP_SECONDS)

    write("stops", asked_at)
    time.sleep(SLOW_STOP_SECONDS if bug == "stops slowly" else random.choice(STOP_SECONDS))
    write("stopped", time.monotonic())


def main(path: str, arguments: str, bug: str) -> None:
    # The log is only for people. It has the clock of the results and of the faults.
    logging.basicConfig(level="INFO", force=True)
    logging.root.handlers[0].format = lambda record: f"{time.monotonic():.2f} {record.getMessage()}"

    parameters = json.loads(arguments)
    if bug == "ignores the minimum":
        parameters["min_nodes"] = 1
        mock.patch("rdzv_c10d.split_guard.may_go_on", return_value=True).start()  # it would stop one side
    handler = get_rendezvous_handler(RendezvousParameters(**parameters))
    handler.observe(Observers(events=lambda event: logging.log(event.level, event.log_line)))

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with open(path, "a", buffering=1) as output:
            while True:
                work_in_next_round(handler, output, bug)
    except KeyboardInterrupt:
        handler.leave("it got a signal")


if __name__ == "__main__":
    main(*sys.argv[1:])
