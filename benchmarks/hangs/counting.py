"""What ``hang_timeout`` costs a job that trains.

    python -m benchmarks.hangs.counting --runs 5 [--seconds 10] [--json]

torchrun starts a small DDP model on gloo, with and without the option in turn. Steps of a millisecond are the worst
case. Each figure is the median of the runs. The share of the thread is its part of a core.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

TRAIN = """
import json, os, sys, time, torch, torch.distributed as dist

def thread_times():
    threads = os.listdir("/proc/self/task")
    return {int(thread): int(open(f"/proc/self/task/{thread}/schedstat").read().split()[0]) / 1e9 for thread in threads}

dist.init_process_group("gloo")
groups = [dist.new_group() for _ in range(8)]
layers = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Linear(256, 1))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer, inputs = torch.optim.SGD(model.parameters(), lr=0.001), torch.randn(32, 64)

def train(seconds):
    steps, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
    return steps / seconds

train(1)
seconds, before = float(sys.argv[1]), thread_times()
rate, after = train(seconds), thread_times()
second = min(after.keys() - {os.getpid()})  # with the option, ours is the first thread that is started
print(json.dumps([rate, (after[second] - before[second]) / seconds]))
dist.destroy_process_group()
"""


def train(seconds: float, *options: str) -> tuple[float, float]:
    """Return the steps per second of one worker, and the part of a core that its second thread has used."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(TRAIN)
        where = ["--rdzv-backend=folder", f"--rdzv-endpoint={folder}/meet", "--rdzv-id=job", "--local-addr=127.0.0.1"]
        command = [sys.executable, "-m", "torch.distributed.run", *where, *options, "train.py", str(seconds)]
        rate, share = json.loads(subprocess.run(command, cwd=folder, check=True, capture_output=True).stdout)
    return rate, share


def main() -> None:
    """Measure both jobs in turn, so that a busy machine changes them alike."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=10.0, help="of training in each job")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    rows = []
    for run in range(arguments.runs):
        print(f"Run {run + 1} of {arguments.runs}", file=sys.stderr)
        (plain, _), (watched, share) = train(arguments.seconds), train(arguments.seconds, "--rdzv-conf=hang_timeout=5m")
        rows.append((plain, watched / plain, 100 * share))
    names = "steps per second without the option", "with it, as a ratio", "share of the thread, in % of a core"
    figures = dict(zip(names, zip(*rows, strict=True), strict=True))
    if arguments.json:
        print(json.dumps(figures))
        return
    for name, values in figures.items():
        print(f"{name:40}{statistics.median(values):8.2f}  ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
