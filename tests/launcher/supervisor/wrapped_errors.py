"""Lets real libraries wrap an error. ``wrapped_errors.py NAME...`` writes ``NAME.json`` for each function."""

import os
import resource
import signal
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_launcher.worker import evidence


def fail(*_, **__):
    raise IndexError("sample 7")


class FailsBackward(torch.autograd.Function):
    forward = staticmethod(lambda _, batch: batch.clone())
    backward = staticmethod(fail)


@contextmanager
def full_disk():
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@contextmanager
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


# --- torch ---------------------------------------------------------------------------------------------------


def loader():
    list(torch.utils.data.DataLoader([1], num_workers=1, multiprocessing_context="fork", collate_fn=fail))


def spawn():
    torch.multiprocessing.start_processes(fail, start_method="fork")


def pool():
    with ProcessPoolExecutor(1, get_context("fork")) as executor:
        executor.submit(fail).result()


def save():
    with full_disk(), open("model.pt", "wb", buffering=0) as file:
        torch.save([torch.ones(100_000)] * 2, file)


def checkpoint_save():
    import torch.distributed.checkpoint as dcp

    Path("full").mkdir()
    Path("full/__0_0.distcp").symlink_to("/dev/full")
    dcp.save({"weight": torch.ones(100_000)}, checkpoint_id="full")


def checkpoint_async():
    import torch.distributed.checkpoint as dcp

    Path("file").touch()
    with process_group():
        dcp.async_save({"weight": torch.ones(1)}, checkpoint_id="file/step-1").result()


def checkpoint_load():
    import torch.distributed.checkpoint as dcp

    dcp.save({"weight": torch.ones(1)}, checkpoint_id="saved")
    dcp.load({"bias": torch.ones(1)}, checkpoint_id="saved")


def run_pipeline(function):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    class Part(torch.nn.Linear):
        is_broken = False

        def forward(self, batch):
            output = super().forward(batch)
            return function(output) if self.is_broken else output

    with process_group():
        part, batch = Part(8, 8), torch.ones(4, 8)
        schedule = ScheduleGPipe(PipelineStage(part, 0, 1, torch.device("cpu")), 2, torch.nn.functional.mse_loss)
        schedule.step(batch, target=batch)  # the first step also runs the module outside the stage
        part.is_broken = True
        schedule.step(batch, target=batch)


def pipeline_forward():
    run_pipeline(fail)


def pipeline_backward():
    run_pipeline(FailsBackward.apply)


def compiler():
    def refuse(*_):
        raise ValueError("no kernel")

    torch.compile(lambda batch: batch + 1, backend=refuse)(torch.ones(1))


def remote_call():
    from torch.distributed import rpc

    options = rpc.TensorPipeRpcBackendOptions(init_method=f"file://{os.getcwd()}/store")
    rpc.init_rpc("server", rank=0, world_size=1, rpc_backend_options=options)
    try:
        rpc.rpc_sync("server", fail)
    finally:
        rpc.shutdown()


# --- Lightning -----------------------------------------------------------------------------------------------


def fit(**options):
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            fail()

        def configure_optimizers(self):
            return None

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(accelerator="cpu", max_steps=1, **quiet, **options).fit(Model(), [1])


def lightning_step():
    fit()


def lightning_fork():
    fit(strategy="ddp_fork", devices=1)


def lightning_logger():
    from lightning.fabric.loggers import TensorBoardLogger

    logger = TensorBoardLogger("logs")
    try:
        logger.log_metrics({"loss": "low"})
    finally:
        logger.finalize("failed")


# --- Transformers --------------------------------------------------------------------------------------------


def transformers_import():
    import transformers

    sys.modules["transformers.models.gpt2.modeling_gpt2"] = None
    _ = transformers.GPT2Model


def transformers_batch():
    from transformers import BatchEncoding

    BatchEncoding({"input_ids": [[1, 2], [3]]}, tensor_type="pt")


# --- DeepSpeed -----------------------------------------------------------------------------------------------


def deepspeed_op():
    os.environ |= {"DS_ACCELERATOR": "cpu", "PATH": "", "TORCH_EXTENSIONS_DIR": os.getcwd()}  # so it finds no compiler
    from deepspeed.ops.adam import DeepSpeedCPUAdam

    DeepSpeedCPUAdam([torch.ones(1, requires_grad=True)])


if __name__ == "__main__":
    for name in sys.argv[1:]:
        try:
            globals()[name]()
        except BaseException as error:  # a CheckpointException is no Exception
            evidence._write_error(error, f"{name}.json")
