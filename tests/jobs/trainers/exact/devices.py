"""Where the sweeps train: on the CPU, or with ``RDZV_TEST_DEVICE=cuda`` on the first GPU, which all ranks share."""

from __future__ import annotations

import os

lazy import torch

DEVICE = os.getenv("RDZV_TEST_DEVICE", "cpu")
IS_ON_GPU = DEVICE == "cuda"
BACKEND = "nccl" if IS_ON_GPU else "gloo"


def choose_device() -> None:
    """Hide the GPUs that the sweep does not use. Call this before the import of torch."""
    if not IS_ON_GPU:
        os.environ.update(CUDA_VISIBLE_DEVICES="", GLOO_SOCKET_IFNAME="lo")
        return

    first_gpu = os.getenv("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    os.environ.update(CUDA_VISIBLE_DEVICES=first_gpu, GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")

    # Some imports ask whether there is a GPU. If that started CUDA, no fork could use it.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"


def enter_device(rank: int) -> None:
    """Let the fork of a rank use the GPU, with kernels that give the same bits in each run."""
    if not IS_ON_GPU:
        return

    os.environ["NCCL_HOSTID"] = f"host-{rank}"  # NCCL rejects two ranks of one host on the same GPU
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True, warn_only=True)
    torch.cuda.set_device(0)
