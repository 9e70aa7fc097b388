"""What the probe of ``rdzv drill`` adds to a step of a model of 1 GB with AdamW. It needs 5 GB of memory.

The probe's work is timed by itself, because the step of such a model varies by more than that work costs.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import torch
from rdzv_drill.probe.batches import Batches
from rdzv_drill.probe.journal import GATE, Journal
from rdzv_drill.probe.updates import TURNS_PER_STEP, Updates

WIDTHS = (2048, 1024, 512)
STEPS = 20


def measure(width: int, size: float) -> str:
    """Return a row of the table, for a model of ``size`` bytes."""
    layers = round(size / (4 * width * (width + 1)))
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    batch, seconds = {"input_ids": torch.randint(50_000, (8, 2048)), "mask": torch.ones(8, 2048)}, []
    with tempfile.TemporaryDirectory() as folder:
        (journal := Path(folder, "journal")).touch()
        Path(f"{journal}{GATE}").write_bytes(bytes(STEPS * TURNS_PER_STEP))
        batches = Batches()
        updates = Updates(Journal(str(journal)), batches)
        for _ in range(STEPS):
            optimizer.step()  # it also drives the last samples out of the cache
            began = time.thread_time()
            updates.surveys.note_call()
            batches.leave(batches.enter(batch), None)
            updates.begin(optimizer, (optimizer,), {})
            updates.end(optimizer)
            seconds.append(time.thread_time() - began)
        assert journal.read_text().count('["update"') == STEPS
    usual, with_survey = statistics.median(seconds[2:]), statistics.mean(seconds[:2])
    return f"| {2 * layers:,} | {1000 * usual:.0f} ms | {1000 * with_survey:.0f} ms |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=1.0, help="the size of the weights")
    size = parser.parse_args().gigabytes * 1e9
    torch.set_num_threads(1)
    print("| tensors in the model | each step | each of two steps after a start or a save |\n|---|---|---|")
    for width in WIDTHS:
        print(measure(width, size), flush=True)


if __name__ == "__main__":
    main()
