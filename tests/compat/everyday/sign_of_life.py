"""Exits with 0 if a run's history has a sign of life. ``rdzv history`` hides those while the job has nodes."""

import sys

from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.runs import open_run

backend, endpoint, run_id = sys.argv[1:]
with open_run(endpoint, run_id, backend) as handler:
    events = [decode_event(entry) for entry in handler.backend.history()]
sys.exit(0 if any(isinstance(event, JobStopped) for event in events) else 1)
