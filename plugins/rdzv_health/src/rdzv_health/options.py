"""The options of the checks."""

from __future__ import annotations

import os
import re

from rdzv_core.options import Option, OptionError, OptionValues, read_options
from rdzv_core.text import show

_SIZE = re.compile(r"([0-9]{1,15}(?:\.[0-9]+)?)\s*([kmgt])(i?)b?", re.IGNORECASE)
_EXPONENTS = {"k": 1, "m": 2, "g": 3, "t": 4}

OPTIONS: tuple[Option, ...] = (
    Option(
        name="health_command",
        kind="text",
        sentence="A shell command that exits with 0 if this node is healthy. Otherwise its last output line is "
        "reported as the reason.",
    ),
    Option(
        name="health_memory",
        kind="text",
        sentence="How much memory must be available, such as `64GiB`. cgroup memory limits are taken into account.",
    ),
    Option(name="health_shm", kind="text", sentence="How much of `/dev/shm` must be free, such as `8GiB`."),
    Option(name="health_disk", kind="text", sentence="How much of the disk must be free, such as `100GB`."),
    Option(
        name="health_disk_path", kind="text", default=".", sentence="A folder on the disk that `health_disk` checks."
    ),
    Option(
        name="health_folders",
        kind="text",
        sentence="Folders that must be readable, such as shared mounts; separated by colons.",
    ),
    Option(
        name="health_gpus",
        kind="integer",
        minimum=1,
        sentence="How many GPUs this node must have. Setting it enables all GPU checks.",
    ),
    Option(
        name="health_nvlinks",
        kind="integer",
        minimum=0,
        sentence="How many active NVLinks each GPU must have. Defaults to the highest count among this node's GPUs of "
        "the same kind. A GPU without an NVLink bridge passes.",
    ),
    Option(
        name="health_pairs",
        kind="choice",
        default="never",
        choices=("never", "after_failure", "always"),
        sentence="In which rounds to test the network between pairs of nodes. Use the same value on all nodes.",
    ),
    Option(
        name="health_pair_factor",
        kind="integer",
        default=4,
        minimum=2,
        sentence="A pair fails the test if it is this many times slower than the typical pair.",
    ),
    Option(
        name="health_timeout",
        kind="duration",
        default=10.0,
        unit="s",
        above=0,
        sentence="Timeout of one check. A check that times out fails.",
    ),
    Option(
        name="health_retry_timeout",
        kind="duration",
        default=30.0,
        unit="s",
        minimum=0,
        sentence="How long to retry a check after a failure that may be temporary, before the node leaves.",
    ),
)


def read_health_options() -> OptionValues:
    """Read the options from the environment, for ``rdzv health``.

    Raises:
        OptionError: A value is wrong.
    """
    return read_options(OPTIONS, environ=os.environ)


def size_of(values: OptionValues, name: str) -> int:
    """Return an option in bytes. As in Kubernetes, ``G`` is 1000 ** 3 and ``Gi`` is 1024 ** 3.

    Raises:
        OptionError: It is not a size.
    """
    found = _SIZE.fullmatch(values[name])
    if found is None:
        raise OptionError([f"Option '{name}': {show(values[name])} is not a size with a unit, such as 500MB or 8GiB."])

    number, prefix, binary_mark = found.groups()
    base = 1024 if binary_mark else 1000
    return int(float(number) * base ** _EXPONENTS[prefix.lower()])
