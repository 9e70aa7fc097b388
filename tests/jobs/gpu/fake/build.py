"""Builds the fake library for one CUDA build of torch, with the headers that torch's own dependencies bring."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path

NAME = "libcuda.so.1"
"""The driver's, because torch also opens that by its name."""

HEADERS = ("nvidia/cu[0-9]*/include", "nvidia/nccl/include", "triton/backends/nvidia/include")
"""Only the last has the folder ``crt``."""

CALLERS = ("libc10_cuda.so", "libtorch_cuda.so", "libtorch_python.so", "libcaffe2_nvrtc.so")
NEEDS_A_GPU = re.compile(r"cu[A-Z]|cuda[A-Z]|cublas|nccl|__cuda(GetKernel|LaunchKernel|Push|Pop)")
STAYS_REAL = re.compile(r"(cuda|nccl)GetError|ncclGetVersion|cuFile")
"""So the texts of errors are those of CUDA and NCCL."""


def build(packages: Path, folder: Path) -> Path:
    """Build it in ``folder`` for the torch in ``packages``, and return its path."""
    stubs, library = folder / "stubs.cpp", folder / NAME
    names = sorted(name for name in _imports(packages) if NEEDS_A_GPU.match(name) and not STAYS_REAL.match(name))
    stubs.write_text("".join(f'extern "C" __attribute__((weak)) int {name}() {{ return 0; }}\n' for name in names))
    headers = [path for pattern in HEADERS for path in packages.glob(pattern)]
    headers += [Path(home, "include")] if (home := os.getenv("CUDA_HOME")) else []
    flags = ["-std=c++17", "-shared", "-fPIC", "-pthread", f"-Wl,-soname,{NAME}", *(f"-I{path}" for path in headers)]
    sources = [*Path(__file__).parent.glob("*.cpp"), stubs]
    subprocess.run([*shlex.split(os.getenv("CXX", "c++")), *flags, *sources, "-ldl", "-o", library], check=True)
    return library


def _imports(packages: Path) -> set[str]:
    libraries = [path for name in CALLERS for path in packages.glob(f"torch/lib/{name}")]
    listed = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *libraries], text=True)
    return set(re.findall(r"^ +U (\w+)", listed, re.MULTILINE))
