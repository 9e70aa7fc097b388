"""What a launcher and a standby say to each other: JSON messages on a socket that keeps them apart.

The standby says WAITS when it has imported what it can. The launcher says CHECK at any time, and the standby answers
CHECKED if its files are unchanged. The launcher then sends the round's variables. The standby answers STARTS, and is
the worker from then on. It can always exit instead, and say why: DECLINES, IS_OUTDATED if a new standby would do
better, or NEVER if none can.
"""

from __future__ import annotations

import json
import select
import socket
from collections.abc import Sequence
from typing import Any

WAITS = "waits"
CHECK = "check"
CHECKED = "checked"
STARTS = "starts"
DECLINES = "declines"
IS_OUTDATED = "is outdated"
NEVER = "never"

VARIABLE = "RDZV_WARM_STANDBY"
"""Has the arguments of a standby, as JSON. The program never sees it."""

MOST_PRINTED = 1 << 20
"""Bytes that imports may write to stdout, and to stderr. Linux gives everybody a pipe of this size."""

IN_EACH_ROUND = frozenset(
    {"RANK", "GROUP_RANK", "ROLE_RANK", "WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE", "RDZV_ROUND"}
    | {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE"}
)
TIMER_FILE = "TORCHELASTIC_TIMER_FILE"

_LARGEST_MESSAGE = 1 << 17
_MOST_FILES = 4


def is_of_the_round(variable: str) -> bool:
    """Whether the value of an environment variable is unknown until a round has formed."""
    return variable in (*IN_EACH_ROUND, TIMER_FILE) or variable.startswith(("RDZV_WORKER_", "TORCH_TCPSTORE_TLS_"))


def send(channel: socket.socket, message: object, files: Sequence[int] = ()) -> None:
    """Send a message, and open files with it."""
    socket.send_fds(channel, [json.dumps(message).encode()], files)


def has_message(channel: socket.socket, timeout: float | None) -> bool:
    """Wait up to ``timeout`` seconds until :func:`receive` would not block."""
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    return bool(poll.poll(None if timeout is None else 1000 * timeout))


def receive(channel: socket.socket) -> tuple[Any, list[int]]:
    """Return the next message and its files. The message is None if the other process has ended."""
    try:
        data, files, *_ = socket.recv_fds(channel, _LARGEST_MESSAGE, _MOST_FILES)
    except ConnectionResetError:
        # The other process has ended without reading all our messages. Its own last messages can still be read.
        return receive(channel)
    return json.loads(data or "null"), files
