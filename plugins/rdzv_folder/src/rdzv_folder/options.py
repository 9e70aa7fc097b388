"""The endpoint and the options of the backend ``folder``."""

from __future__ import annotations

import os
import re

from rdzv_core.options import Option
from rdzv_core.text import clean, show, unexpanded

__all__ = ["FOLDER_OPTIONS"]

READ_TIMEOUT = 3.0
CEPH_READ_TIMEOUT = 10.0
"""The default on CephFS, where a call may take 5 s when clients share a folder."""

FOLDER_OPTIONS: tuple[Option, ...] = (
    Option(
        name="read_timeout",
        kind="duration",
        default=READ_TIMEOUT,
        unit="s",
        above=0,
        sentence="Timeout of one read or write in the folder. On CephFS the default is 10 s.",
    ),
)


def read_endpoint(endpoint: str) -> str:
    """Return the full path of the folder.

    Raises:
        ValueError: The endpoint is no path.
    """
    text = clean(endpoint)
    without_scheme = re.sub(r"(?i)^(folder|file)://", "", text)  # folder:///shared/rdzv becomes /shared/rdzv
    path = os.path.expanduser(without_scheme)
    if variable := unexpanded(path):  # such as $(JOB_ID)
        raise ValueError(f"The endpoint {show(endpoint)} contains {variable}, which was not expanded.")

    # In folder://shared/rdzv, the word "shared" stands where a URL has its host.
    lacks_third_slash = re.match(r"(?i)(folder|file)://\w", text)
    if lacks_third_slash:
        raise ValueError(f"The endpoint {show(endpoint)} needs a third slash, as in folder:///shared/rdzv.")
    if not path:
        raise ValueError(
            "The endpoint is missing. It must be the path of a folder that all nodes share, such as /shared/rdzv. Pass "
            "--rdzv-endpoint to torchrun, or --endpoint to rdzv."
        )

    # A relative path must begin with a dot. A bare word is more likely a host name that was meant for another backend.
    looks_like_path = path.startswith(("/", "./", "../")) or path in (".", "..")
    if not looks_like_path or not path.isprintable():
        raise ValueError(
            f"The endpoint {show(endpoint)} must be the path of a folder that all nodes share, such as /shared/rdzv, "
            "~/rdzv or ./rdzv."
        )
    return os.path.abspath(path)
