"""Gives each worker the absolute path of its error file.

Before Python 3.12, torch passes a relative ``--log-dir`` on as it is. A script that changes its working directory would
then write its exception below the new one, where the launcher does not look.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.distributed.elastic.multiprocessing import LogsSpecs

_VARIABLE = "TORCHELASTIC_ERROR_FILE"


@contextmanager
def absolute_error_files(agent: Any) -> Iterator[None]:
    """Within the block, wrap the public method ``LogsSpecs.reify()``, with which the agent sets the workers' paths."""
    logs: Any = next((value for value in vars(agent).values() if isinstance(value, LogsSpecs)), None)
    reify = getattr(logs, "reify", None)
    if reify is None or os.path.isabs(getattr(logs, "root_log_dir", "")):
        yield
        return

    def reify_absolute(envs: dict[int, dict[str, str]], *arguments: Any, **keywords: Any) -> Any:
        destinations = reify(envs, *arguments, **keywords)
        for variables in envs.values():
            if variables.get(_VARIABLE):
                variables[_VARIABLE] = os.path.join(os.getcwd(), variables[_VARIABLE])
        return destinations

    logs.reify = reify_absolute
    try:
        yield
    finally:
        vars(logs).pop("reify", None)
