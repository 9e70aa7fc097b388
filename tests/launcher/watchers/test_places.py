"""Where a stack shows a worker to be."""

from __future__ import annotations

import pytest

from rdzv_launcher.watchers.places import (
    Frame,
    describe_fetch,
    describe_place,
    format_for_log,
    main_thread_frames,
    may_wait,
)

LOADER = "site-packages/torch/utils/data/dataloader.py __next__"
LOOP = "site-packages/torch/utils/data/_utils/worker.py _worker_loop"


def stack(*frames: str) -> str:
    """The stacks of a program whose main thread is in these frames, the innermost first."""
    lines = ['  File "{}", line 9 in {}\n'.format(*frame.split()) for frame in frames]
    inner = "".join(lines).replace('File "', 'File "/usr/lib/python3.11/').replace("/usr/lib/python3.11//", "/")
    other = 'Thread 0x2 (most recent call first):\n  File "/work/log.py", line 5 in beat\n\n'
    return f'{other}Thread 0x1 (most recent call first):\n{inner}  File "/work/train.py", line 1 in main\n'


@pytest.mark.parametrize(
    ("frames", "function", "waits"),
    [
        (["site-packages/torch/distributed/distributed_c10d.py all_reduce"], "all_reduce", True),
        (["site-packages/torch/autograd/graph.py _run", "site-packages/torch/_tensor.py backward"], "backward", True),
        (["queue.py get", LOADER], "__next__", False),
        ([], "main", False),
    ],
)
def test_stack_location_names_a_public_function_and_the_users_line(frames, function, waits):
    assert describe_place(stack(*frames)) == f"{function} (train.py:1)"
    assert may_wait(main_thread_frames(stack(*frames))[0], "pass") == waits


@pytest.mark.parametrize(
    ("source", "waits"),
    [
        ("print(loss.item())", True),
        ("flag = torch.tensor(1, device=device)", True),
        ("total += float(loss)", True),
        ("print(next(rows))", False),
        (None, True),
    ],
)
def test_a_line_that_needs_the_gpu_or_is_unknown_may_wait_for_others(source, waits):
    assert may_wait(Frame("/work/train.py", 1, "main"), source) == waits


@pytest.mark.parametrize(
    ("frames", "more"),
    [(["/work/data.py __getitem__", LOOP], " in __getitem__ (data.py:9)"), (["queue.py get", LOOP], ""), ([], "")],
    ids=["it fetches", "it waits for an order", "another fork"],
)
def test_location_of_a_dataloader_wait_includes_the_loaders_own_location(frames, more):
    where = describe_place(stack(LOADER), loads=True, loader=describe_fetch(stack(*frames)))
    assert where == f"__next__ (train.py:1), waiting for a DataLoader{more}"


def test_empty_stack_gives_an_empty_location():
    assert describe_place("", loads=True) == ""


def test_logged_stacks_put_the_main_thread_first_and_omit_our_threads():
    ours = 'Thread 0x3 (most recent call first):\n  File "/lib/rdzv_launcher/worker/watch.py", line 5 in _run\n\n'
    assert [thread.split()[1] for thread in format_for_log(ours + stack()).split("\n\n")] == ["0x1", "0x2"]
