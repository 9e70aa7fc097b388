"""Gives each worker the absolute path of its error file.

Before Python 3.12, torch passes a relative ``--log-dir`` on as it is. A script that changes its working directory would
then write its exception below the new one, where the launcher does not look.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.distributed.elastic.multiprocessing import LogsSpecs

_VARIABLE = "TORCHELASTIC_ERROR_FILE"


@contextmanager
def absolute_error_files(agent: Any) -> Iterator[None]:
    """Within the block, wrap the public method ``LogsSpecs.reify()``, with which the agent sets the workers' paths."""
    logs: Any = next((value for value in vars(agent).values() if isinstance(value, LogsSpecs)), None)
    folder = getattr(logs, "root_log_dir", None)  # a plugin's class may have none
    is_relative = isinstance(folder, str | os.PathLike) and not os.path.isabs(folder)
    if not is_relative or not hasattr(logs, "reify"):
        yield
        return

    # No closure: a program may pass its configuration, and so this object, to its workers by pickle.
    vars(logs)["reify"] = partial(_reify_absolute, logs.reify)
    try:
        yield
    finally:
        vars(logs).pop("reify", None)


def _reify_absolute(reify: Callable[..., Any], envs: dict[int, dict[str, str]], *args: Any, **kwargs: Any) -> Any:
    destinations = reify(envs, *args, **kwargs)
    for variables in envs.values():
        if variables.get(_VARIABLE):
            variables[_VARIABLE] = os.path.join(os.getcwd(), variables[_VARIABLE])
    return destinations
