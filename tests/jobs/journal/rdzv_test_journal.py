"""On the path of a launcher, this hook writes the events of its node to a file as JSON lines. It can veto a join."""

import json
import os
from pathlib import Path

from rdzv_core.hooks import hookimpl

FILE = "events.json"


@hookimpl
def rdzv_event(event):
    with Path(os.environ["RDZV_TEST_PROGRESS"], FILE).open("a") as file:
        file.write(json.dumps(event.to_dict()) + "\n")


@hookimpl
def rdzv_before_join():
    return os.environ.get("RDZV_TEST_VETO")
