"""Wraps and uses the parts of torch that we replace in a worker. TORCH_CHANGES changes this source too."""

import os
import sys
from contextlib import closing
from importlib import import_module

from rdzv_launcher.worker import collectives, loader_processes
from rdzv_launcher.worker.board import LauncherBoard, Sigterm
from rdzv_training.trainers import loading


# torch's own methods are native or need a GPU, so these take their place.
class CUDAGraph:
    def replay(self, stream):
        pass


class ProcessGroup:
    def send(self, tensors):
        pass

    def recv(self, tensors):
        pass


def load():
    """Load in a process, as a worker with a callback and with leave_notice does."""
    data = import_module("torch.utils.data")
    os.environ.update(RANK="0", TORCHELASTIC_RUN_ID="run")
    with closing(LauncherBoard("run", 1)) as board:
        board.sigterm = Sigterm.MAY_BE_NOTICE
        loading.time_loaders(data)
        loader_processes.protect_forks()

        batches = iter(data.DataLoader([7], num_workers=1, multiprocessing_context="fork"))
        assert batches.__next__() == 7
        list(batches)  # this ends the process


def count():
    """Replay, send and receive, as a worker with hang_timeout does."""
    sys.modules[collectives.GRAPHS_MODULE].CUDAGraph = CUDAGraph
    sys.modules[collectives.NATIVE_MODULE].ProcessGroup = ProcessGroup
    sampler = import_module("rdzv_launcher.worker.watch").Sampler(main_thread=None, patience=1)
    sampler._replays.begin()
    sampler._transfers.begin()

    CUDAGraph().replay(None)
    ProcessGroup().send(None)
    ProcessGroup().recv(None)
    print("counted", sampler._replays.count + sampler._transfers.count)
