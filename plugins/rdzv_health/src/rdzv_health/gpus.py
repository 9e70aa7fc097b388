"""A program that checks the GPUs through NVML, or names their fabric; :mod:`rdzv_health.checks` runs it."""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pynvml as nvml

_LACKING = (
    nvml.NVML_ERROR_NOT_SUPPORTED,
    nvml.NVML_ERROR_INVALID_ARGUMENT,  # a link that this card does not have
    nvml.NVML_ERROR_FUNCTION_NOT_FOUND,
    nvml.NVML_ERROR_ARGUMENT_VERSION_MISMATCH,
    nvml.NVML_ERROR_NO_PERMISSION,
)
_PID_NAMESPACE_OF_HOST = 0xEFFFFFFC
"""Linux's PROC_PID_INIT_INO."""
_STARTING = (nvml.NVML_GPU_FABRIC_STATE_NOT_STARTED, nvml.NVML_GPU_FABRIC_STATE_IN_PROGRESS)


def check(expected: int, least_links: int | None = None) -> tuple[int, str]:
    """Check the GPUs of this job. Return the exit status, and what was found."""
    faults: list[str] = []
    passing: list[str] = []
    links: dict[int, list[bool]] = {}
    has_switch = False
    for index in _visible():
        try:
            gpu = nvml.nvmlDeviceGetHandleByIndex(index)
            faults += [f"GPU {index} {fault}" for fault in _faults(gpu)]
            passing += [f"GPU {index} {fault}" for fault in _passing_faults(gpu)]
            states = {n: _ask(nvml.nvmlDeviceGetNvLinkState, gpu, n) for n in range(nvml.NVML_NVLINK_MAX_LINKS)}
            links[index] = [bool(state) for state in states.values() if state is not None]
            ends = (_ask(nvml.nvmlDeviceGetNvLinkRemoteDeviceType, gpu, n) for n, state in states.items() if state)
            has_switch |= nvml.NVML_NVLINK_DEVICE_TYPE_SWITCH in ends
        except nvml.NVMLError as error:
            faults.append(f"GPU {index} does not answer ({error})")
    if len(links) < expected:
        faults.append(f"{len(links)} of {expected} GPUs are there")
    passing += _missing_links(links, expected, least_links, has_switch=has_switch)  # they come up with the fabric
    if faults or passing:
        return 1 if faults else os.EX_TEMPFAIL, ", ".join(faults + passing)
    return 0, "all are there, and none has a fault"


def _missing_links(
    links: dict[int, list[bool]], expected: int, least: int | None, *, has_switch: bool
) -> Iterator[str]:
    for index, own in links.items():
        if least is not None:
            is_extra = not own and sum(map(bool, links.values())) >= expected  # such as a card for the display
            needed = 0 if is_extra else least
        elif any(own) or has_switch:
            needed = max(sum(other) for other in links.values() if len(other) == len(own))
        else:
            needed = 0  # it has no bridge
        if sum(own) < needed:
            yield f"GPU {index} has {sum(own)} of {needed} NVLinks"


def _faults(gpu: Any) -> Iterator[str]:
    if errors := _ask(
        nvml.nvmlDeviceGetTotalEccErrors, gpu, nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
    ):
        yield f"has uncorrectable memory errors ({errors})"
    *_, is_pending, has_failed = _ask(nvml.nvmlDeviceGetRemappedRows, gpu) or (False, False)
    if has_failed:
        yield "has failed to remap a row of its memory"
    elif is_pending:
        yield "needs a reset to remap a row of its memory"


def _passing_faults(gpu: Any) -> Iterator[str]:
    info = _fabric_info(gpu)
    if info.state in _STARTING:
        yield "waits for its fabric: is nvidia-fabricmanager running?"
    elif info.state == nvml.NVML_GPU_FABRIC_STATE_COMPLETED and info.status != nvml.NVML_SUCCESS:
        yield f"could not join its fabric (NVML error {info.status})"
    for process in _ask(nvml.nvmlDeviceGetComputeRunningProcesses, gpu) or ():
        if _is_foreign(process.pid):
            yield f"is used by process {process.pid}, which is not part of this job"


def _ask(function: Callable[..., Any], *arguments: Any) -> Any:
    """None if the card or the driver lacks this feature."""
    try:
        return function(*arguments)
    except nvml.NVMLError as error:
        if error.value not in _LACKING:
            raise
        return None


def _visible() -> Iterator[int]:
    """NVML also lists the GPUs that CUDA_VISIBLE_DEVICES leaves to other jobs."""
    for index in range(nvml.nvmlDeviceGetCount()):
        names = [name.strip() for name in os.environ.get("CUDA_VISIBLE_DEVICES", str(index)).split(",")]
        if uuids := tuple(name for name in names if name.startswith("GPU-")):
            with suppress(nvml.NVMLError):  # a lost card has no UUID; if it is ours, too few are there
                if nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(index)).startswith(uuids):
                    yield index
        elif str(index) in names:
            yield index


def _is_foreign(pid: int) -> bool:
    """Whether the process is known to be another user's. In a container, NVML's ids may be those of the host."""
    with suppress(OSError):
        return (
            os.stat("/proc/self/ns/pid").st_ino == _PID_NAMESPACE_OF_HOST
            and os.stat(f"/proc/{pid}").st_uid != os.getuid()
            and not Path(f"/proc/{pid}/comm").read_bytes().startswith(b"nvidia-cuda-mps")
        )
    return False


def _fabric_info(gpu: Any) -> Any:
    """All zeros if the card has no fabric. Old drivers have only the call that CUDA 14 removes."""
    info = nvml.c_nvmlGpuFabricInfoV_t()
    is_lacking = _ask(nvml.nvmlDeviceGetGpuFabricInfoV, gpu, ctypes.byref(info)) is None
    if is_lacking and hasattr(nvml, "nvmlDeviceGetGpuFabricInfo"):
        info = nvml.c_nvmlGpuFabricInfo_t()
        _ask(nvml.nvmlDeviceGetGpuFabricInfo, gpu, ctypes.byref(info))
    return info


def fabric() -> tuple[int, str]:
    """Return the exit status, and the cluster and clique of the job's GPUs: they name its NVLink domain."""
    for index in _visible():
        info = _fabric_info(nvml.nvmlDeviceGetHandleByIndex(index))
        if info.state in _STARTING:
            return os.EX_TEMPFAIL, "it is not ready"
        start = type(info).clusterUuid.offset  # its type varies by release
        cluster = bytes(info)[start : start + nvml.NVML_GPU_FABRIC_UUID_LEN]
        if info.state == nvml.NVML_GPU_FABRIC_STATE_COMPLETED and info.status == nvml.NVML_SUCCESS and any(cluster):
            return 0, f"{cluster.hex()}.{info.cliqueId}"
    return 1, "there is no fabric"


if __name__ == "__main__":
    try:
        nvml.nvmlInit()
        status, text = fabric() if sys.argv[1] == "fabric" else check(*map(int, sys.argv[1:]))
    except nvml.NVMLError as error:
        status, text = 1, f"NVIDIA's driver does not answer ({error})"
    sys.stdout.write(text)
    sys.exit(status)
