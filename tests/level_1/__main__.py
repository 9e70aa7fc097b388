"""Plays seeded faults on real handlers above a modelled level-1 store. It stops at the first seed that breaks a check.

python -m tests.level_1 --first 0 --seeds 1000
python -m tests.level_1 --first 17 --seeds 1 --transcript
"""

from __future__ import annotations

import argparse
import importlib
import os
import sys
import traceback

from tests.level_1 import fake_time


def play_in_fork(schedule_class: type, seed: int, *, check: str, shows_transcript: bool) -> bool:
    """Return whether the checks hold. A seed leaves threads behind, so each seed needs a process."""
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] == 0

    is_sound = False
    try:
        schedule = schedule_class(seed)
        broken = [text for text in schedule.play() if text.startswith(check)]
        if shows_transcript:
            print(*schedule.transcript(), sep="\n")
        for text in broken:
            print(f"seed {seed} breaks {text}")
        is_sound = not broken
    except Exception:
        traceback.print_exc()
    sys.stdout.flush()
    os._exit(0 if is_sound else 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1000, help="how many seeds")
    parser.add_argument("--plant", help="a function of planted.py")
    parser.add_argument("--check", default="", help="count only the check with this name")
    parser.add_argument("--transcript", action="store_true", help="print the faults and each node's events")
    parser.add_argument("--go-on", action="store_true", help="do not stop at a broken seed")
    arguments = parser.parse_args()

    fake_time.install()
    schedule_class = importlib.import_module("tests.level_1.schedule").Schedule
    if arguments.plant:
        getattr(importlib.import_module("tests.level_1.planted"), arguments.plant)()

    broken = 0
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        if not play_in_fork(schedule_class, seed, check=arguments.check, shows_transcript=arguments.transcript):
            broken += 1
            if not arguments.go_on:
                return 1
    print(f"{arguments.seeds} seeds, {broken} broken")
    return 1 if broken else 0


status = main()
sys.stdout.flush()
os._exit(status)  # Python would wait for its threads on the simulated clock
