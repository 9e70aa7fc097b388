"""Makes a launcher append the names of torch's events and metrics to two files in its node's folder."""

import json
import logging
import os
from pathlib import Path


def append(file: str, name: str) -> None:
    with Path(os.environ["RDZV_TEST_PROGRESS"], file).open("a") as names:
        print(name, file=names)


class Events(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        event = json.loads(record.getMessage())
        append("events", f"{event['source']}:{event['name']}")


class Metrics:
    def emit(self, metric) -> None:
        append("metrics", metric.name)


is_worker = "LOCAL_RANK" in os.environ
if not is_worker:
    from torch.distributed.elastic import metrics

    logging.getLogger("torchelastic-events-null").addHandler(Events())
    metrics.configure(Metrics())
