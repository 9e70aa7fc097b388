"""Runs the Lightning recipe in its argument as several jobs of one worker, in the current folder.

The first job freezes at the end of its save of step 20. It wakes up when its replacement has written half of step 40.
The replacement is then killed, and a third job finishes. The files after each event go into ``seen.json``.

It also checks the callback beside other plugins and savers, because a second import of Lightning would take seconds.
"""

import io
import json
import multiprocessing
import os
import runpy
import signal
import sys
from pathlib import Path
from unittest import mock

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

from rdzv_core.worker.lightning import AtomicCheckpoints, latest_checkpoint
from rdzv_training.folders.claim import PREFIX

real_save = torch.save


def train(frozen_step, written_share):
    def save(checkpoint, file, **options):
        if checkpoint["global_step"] != frozen_step:
            real_save(checkpoint, file, **options)
            return

        buffer = io.BytesIO()
        real_save(checkpoint, buffer, **options)
        file.write(buffer.getvalue()[: int(buffer.tell() * written_share)])
        file.flush()
        os.kill(os.getpid(), signal.SIGSTOP)

        # In a larger job, a woken worker fails in its next collective, because its peers are gone.
        torch.distributed.barrier = lambda *_, **__: os._exit(1)

    torch.save = save
    runpy.run_path(sys.argv[1], run_name="__main__")


def evaluate():
    latest_checkpoint("checkpoints")
    lightning.Trainer(logger=False, callbacks=[AtomicCheckpoints("checkpoints")]).validate(BoringModel())


def check_plugins():
    class UsersPlugin(TorchCheckpointIO):
        pass

    def fit(plugin):
        callbacks = [AtomicCheckpoints("other/checkpoints")]
        trainer = lightning.Trainer(
            default_root_dir="other", max_steps=1, logger=False, plugins=plugin, callbacks=callbacks
        )
        trainer.fit(BoringModel())

    with mock.patch("os.fsync") as fsync:
        fit(AsyncCheckpointIO())
    fsync.assert_called_once()

    with pytest.raises(TypeError, match="UsersPlugin would both write"):
        fit(UsersPlugin())


def create_trainer(saver):
    callbacks = [saver, AtomicCheckpoints(saver.dirpath)]
    return lightning.Trainer(default_root_dir="other", max_steps=9, logger=False, callbacks=callbacks)


def fail_in(trainer, owner, method):
    """Resume, and fail in this method. Return the step that the saver has written meanwhile, or None."""
    folder = trainer.checkpoint_callback.dirpath
    with (
        mock.patch.object(owner, method, raise_error),
        mock.patch.object(trainer, "save_checkpoint", wraps=trainer.save_checkpoint) as save,
        pytest.raises(OSError, match="planned"),
    ):
        trainer.fit(BoringModel(), ckpt_path=latest_checkpoint(folder))
    return torch.load(latest_checkpoint(folder))["global_step"] if save.called else None


def check_saves_at_exceptions():
    """``OnExceptionCheckpoint`` saves only if this start has taken a step."""
    starts = [
        (BoringModel, "on_train_batch_end", 1),
        (BoringModel, "prepare_data", None),  # before our callback is set up
        (BoringModel, "on_fit_start", None),  # the weights are restored, but not the step
        (torch.optim.SGD, "load_state_dict", None),  # the step is restored, but not the optimizer
        (BoringModel, "on_train_batch_end", 2),
    ]
    for owner, method, saved_step in starts:
        assert fail_in(create_trainer(OnExceptionCheckpoint("failing")), owner, method) == saved_step, method

    reused = create_trainer(OnExceptionCheckpoint("reused"))
    assert fail_in(reused, BoringModel, "on_fit_start") is None
    assert fail_in(reused, BoringModel, "on_train_batch_end") == 1

    class UsersSaver(OnExceptionCheckpoint):
        pass

    assert fail_in(create_trainer(UsersSaver("subclass")), BoringModel, "on_fit_start") == 0


def raise_error(*_):
    raise OSError("planned")


def run(function, *arguments):
    """Run the function in a fork, until that freezes or ends."""
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    return process


def describe(path):
    if path.suffix == ".draft":
        return "draft"
    try:
        return f"step {torch.load(path)['global_step']}"
    except OSError, RuntimeError:
        return "damaged"


def files():
    return sorted(describe(path) for path in Path("checkpoints").iterdir() if not path.name.startswith(PREFIX))


assert run(check_plugins).exitcode == 0
assert run(check_saves_at_exceptions).exitcode == 0

seen = {}
try:
    replaced = run(train, 20, 1.0)
    live = run(train, 40, 0.5)
    assert run(evaluate).exitcode == 0
    seen["evaluation"] = files()

    os.kill(replaced.pid, signal.SIGCONT)
    replaced.join()
    seen["waking"] = files()

    live.kill()
    run(train, None, None)
    seen["restart"] = files()
finally:
    for child in multiprocessing.active_children():
        child.kill()
Path("seen.json").write_text(json.dumps(seen))
