"""The training of ``make test-gpu``. The first worker on card 1 has its fault when the file ``fault`` exists."""

from __future__ import annotations

import argparse
import itertools
import os
import resource
import signal
import sys
import time
from pathlib import Path

import torch
from cards import Gpu, StandIn
from progress import Progress
from torch.utils.data import DataLoader

WIDTH, PACE, FOR_EVER = 64, 0.05, 3600
PIECES = 16
"""The last save writes so many, four in a second: it lasts longer than ``kill_timeout``."""
SLEEPS = ("sleep", "timeout", "model", "gil", "link", "ecc")
"""With these faults, the worker on card 1 sleeps."""


class Samples:
    """A data set without an end. It hangs once ``trigger`` exists."""

    def __init__(self, trigger: Path | None, progress: Progress) -> None:
        self._trigger, self._progress = trigger, progress

    def __len__(self) -> int:
        return 10**9

    def __getitem__(self, index: int) -> torch.Tensor:
        if self._trigger is not None and self._trigger.exists():
            self._progress.say("sleeps")
            time.sleep(FOR_EVER)
        return torch.ones(WIDTH)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--card", type=int, required=True)
    parser.add_argument("--stand-in", action="store_true")
    parser.add_argument("--fault", choices=["loader", "assert", "memory", "exit", "save", *SLEEPS])
    parser.add_argument("--nccl", choices=["graph", "transfers", "unrecorded"], help="a use that torch does not record")
    parser.add_argument("--plain", action="store_true", help="import nothing of rdzv-core")
    parser.add_argument("--handler", action="store_true", help="at SIGTERM, end after the step, as Lightning does")
    parser.add_argument("--large", action="store_true", help="take most memory of the card")
    return parser.parse_args()


def misbehave(fault: str, card: Gpu | StandIn) -> None:
    if fault == "assert":
        card.index_out_of_range()
    elif fault == "memory":
        card.take_too_much_memory()
    elif fault in SLEEPS:
        time.sleep(FOR_EVER)
    elif fault == "exit":
        os._exit(1)
    elif fault == "save":
        os.abort()


def suffer(fault: str, card: Gpu | StandIn, values: torch.Tensor) -> None:
    """What the other worker does meanwhile."""
    if fault == "gil":
        card.wait_with_gil(values)
    elif fault == "model":
        card.build_model()
    elif fault == "link":
        card.lose_link()
    elif fault == "ecc":
        time.sleep(FOR_EVER)  # so that the collective stays open


def save_slowly(weights: torch.Tensor, progress: Progress, path: Path) -> None:
    with path.open("wb") as file:
        for _ in range(PIECES):
            torch.save(weights.cpu(), file)
            file.flush()
            time.sleep(0.25)
    progress.say("saved")


def replay_for_ever(card: Gpu, progress: Progress) -> None:
    replay = card.capture_graph()
    for step in itertools.count():
        replay()
        progress.say("step", step=step, life=progress.life)
        time.sleep(PACE)


def meet_fault(fault: str, card: StandIn | Gpu, outputs: torch.Tensor, *, is_bad: bool) -> None:
    if fault in ("timeout", "model"):
        card.shorten_timeout()
    if is_bad:
        if fault == "ecc":
            card.break_card(outputs)
        misbehave(fault, card)
    suffer(fault, card, outputs)


def main() -> None:
    arguments = parse()
    progress = Progress()
    signals = []
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if not arguments.plain:
        from rdzv_core import worker
    if arguments.handler:
        signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    if arguments.nccl == "unrecorded":  # the launcher would refuse these
        os.environ.update(TORCH_FR_BUFFER_SIZE="0", TORCH_NCCL_TRACE_BUFFER_SIZE="0")

    card = (StandIn if arguments.stand_in else Gpu)(arguments.card, arguments.folder)
    if arguments.nccl == "graph":
        replay_for_ever(card, progress)
    if arguments.large:
        card.take_most_memory()

    trigger = arguments.folder / "fault"  # the test creates this file when the fault is due
    checkpoint = arguments.folder / "checkpoint"
    is_bad = arguments.card == 1 and progress.life == 0
    samples = Samples(trigger if is_bad and arguments.fault == "loader" else None, progress)
    loader = DataLoader(samples, num_workers=1, multiprocessing_context="fork")
    weights = torch.ones(WIDTH, WIDTH, device=card.device)

    first_step = int(checkpoint.read_text()) + 1 if checkpoint.exists() else 0
    for step, batch in enumerate(loader, first_step):
        # All ranks must act at the same step, so they add up what each has seen.
        sees_trigger = is_bad and trigger.exists()
        sees_notice = not arguments.plain and worker.notice() is not None
        news = [sees_trigger, sees_notice]
        outputs = (batch.to(card.device) @ weights).flatten()
        is_due, must_save = card.add_up(torch.tensor(news, dtype=torch.float32).to(card.device))
        progress.say("step", step=step, life=progress.life)

        if must_save:
            if arguments.card == 0:
                checkpoint.write_text(str(step))
            worker.saved(wait=True)
        if is_due:
            meet_fault(arguments.fault, card, outputs, is_bad=is_bad)
        if arguments.nccl == "transfers":
            card.pass_around(outputs)
        if is_due and arguments.fault == "save":
            save_slowly(weights, progress, arguments.folder / "model")
            return
        if signals:
            sys.exit()
        time.sleep(PACE)


if __name__ == "__main__":
    main()
