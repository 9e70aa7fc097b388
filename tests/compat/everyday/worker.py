"""A user's script: it writes down what it was given, and exits with the status in its job's file ``exit``."""

import json
import os
import sys
import time
from pathlib import Path

folder = Path(os.environ["RDZV_TEST_PROGRESS"])
given = {"command": " ".join([Path(sys.argv[0]).name, *sys.argv[1:]]), **os.environ}
with (folder / "worker.jsonl").open("a") as file:
    file.write(json.dumps({"event": "begun", "at": time.monotonic(), "pid": os.getpid(), "given": given}) + "\n")

order = folder.parent / "exit"
while not (order.exists() and order.read_text()):
    time.sleep(0.05)
sys.exit(int(order.read_text()))
