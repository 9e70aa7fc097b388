"""Python imports this module before it runs the program of a standby."""

import json
import os
import sys


def _become_standby(python_path: str | None, channel: int, kill_pipe: int, terminals: list[bool], *names: str) -> None:
    """Install the guards, which let the program's imports run and then wait until the launcher needs a worker.

    Args:
        python_path: The worker's own ``PYTHONPATH``, without this folder.
        channel: The socket to the launcher.
        kill_pipe: The pipe that kills this process when the launcher ends.
        terminals: Whether the worker's stdout and stderr will probably be terminals.
        names: The environment variables whose values come only with the round, such as ``RANK``.
    """
    # Take this folder off the path: the program and its children must see the same path as in an ordinary worker.
    sys.path.remove(os.path.dirname(__file__))
    if python_path is None:
        del os.environ["PYTHONPATH"]
    else:
        os.environ["PYTHONPATH"] = python_path

    from rdzv_warm.standby.guards import Guards
    from rdzv_warm.standby.waiting import Standby

    Guards(Standby(channel, kill_pipe, terminals, names)).install()


if settings := os.environ.pop("RDZV_WARM_STANDBY", ""):
    try:
        _become_standby(*json.loads(settings))
    except BaseException as error:  # Python would go on, and run the whole program
        sys.stderr.write(f"{error!r}\n")
        os._exit(1)
    del sys.modules[__name__]
    __import__(__name__)  # the one that this file hides; Python ignores the error if there is none
