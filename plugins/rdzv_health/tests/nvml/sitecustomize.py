"""Stands in for libnvidia-ml below the real nvidia-ml-py: the functions and return codes of NVML's documentation.

``TEST_GPUS`` is a JSON list with the facts of each card. A card lacks the features that it has no facts for.
"""

import ctypes
import json
import os
import signal
from types import SimpleNamespace

import pynvml

GPUS = json.loads(os.environ["TEST_GPUS"])
SUCCESS, INVALID_ARGUMENT, NOT_SUPPORTED, INSUFFICIENT_SIZE, DRIVER_NOT_LOADED, GPU_IS_LOST = 0, 2, 3, 7, 9, 15


def facts(handle):
    return GPUS[ctypes.cast(handle, ctypes.c_void_p).value - 1]


def answer(values, *references):
    if values is None:
        return NOT_SUPPORTED
    for value, reference in zip(values, references, strict=True):
        reference._obj.value = value
    return SUCCESS


def handle_by_index(index, reference):
    if GPUS[index.value].get("hangs"):
        signal.pause()
    ctypes.cast(reference, ctypes.POINTER(ctypes.c_void_p))[0] = index.value + 1
    return GPU_IS_LOST if GPUS[index.value].get("lost") else SUCCESS


def ecc_errors(handle, kind, counter, count):
    assert (kind.value, counter.value) == (1, 0), "uncorrected, since the driver was loaded"
    return answer(facts(handle).get("ecc"), count)


def link_state(handle, link, is_active):
    links = facts(handle).get("links")
    return INVALID_ARGUMENT if links and link >= len(links) else answer(links and [links[link]], is_active)


def processes(handle, count, found):
    pids = facts(handle).get("pids", [])
    room, count._obj.value = count._obj.value, len(pids)
    if room < len(pids):
        return INSUFFICIENT_SIZE
    for place, pid in enumerate(pids):
        found[place].pid = pid
    return SUCCESS


def uuid(handle, buffer, size):
    buffer.value = facts(handle)["uuid"].encode()
    return SUCCESS


def fabric_info(handle, info):
    if "fabric" not in facts(handle):
        return NOT_SUPPORTED
    cluster, info._obj.cliqueId, info._obj.state, info._obj.status = facts(handle)["fabric"]
    info._obj.clusterUuid[:] = bytes.fromhex(cluster)
    return SUCCESS


def field_values(handle, count, fields):
    for field in fields._obj:
        is_known = field.fieldId == pynvml.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION and "recovery" in facts(handle)
        field.nvmlReturn = SUCCESS if is_known else NOT_SUPPORTED
        field.value.uiVal = facts(handle)["recovery"] if is_known else 1  # after an error, the value is undefined
    return SUCCESS


def remote_type(handle, link, kind):
    return answer([2 if facts(handle).get("switch") else 0], kind)


pynvml.nvmlLib = SimpleNamespace(
    nvmlInitWithFlags=lambda flags: DRIVER_NOT_LOADED if GPUS is None else SUCCESS,
    nvmlDeviceGetCount_v2=lambda count: answer([len(GPUS)], count),
    nvmlDeviceGetHandleByIndex_v2=handle_by_index,
    nvmlDeviceGetUUID=uuid,
    nvmlDeviceGetTotalEccErrors=ecc_errors,
    nvmlDeviceGetRemappedRows=lambda handle, *counts: answer(facts(handle).get("rows"), *counts),
    nvmlDeviceGetNvLinkState=link_state,
    nvmlDeviceGetComputeRunningProcesses_v3=processes,
    nvmlDeviceGetNvLinkRemoteDeviceType=remote_type,
)
if GPUS and GPUS[0].get("old driver"):
    pynvml.nvmlLib.nvmlDeviceGetGpuFabricInfo = fabric_info
else:
    pynvml.nvmlLib.nvmlDeviceGetFieldValues = field_values
    pynvml.nvmlLib.nvmlDeviceGetGpuFabricInfoV = fabric_info
    del pynvml.nvmlDeviceGetGpuFabricInfo  # as announced for CUDA 14
