"""A job in a process of its own, whose model is its run id. It takes commands from its input. See test_claim.py.

python claiming_job.py FOLDER PATIENCE_SECONDS
"""

import code
import errno
import fcntl
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.folders import claim

folder = Path(sys.argv[1])
model = os.environ.get("TORCHELASTIC_RUN_ID", "nameless")
claim.BEAT_SECONDS, claim.SILENT_SECONDS, claim.PATIENCE_SECONDS = 0.05, 2.0, float(sys.argv[2])
checkpoints = Checkpoints(folder, lambda to: (to / "model").write_text(model), every=1, keep=1)


def train():
    try:
        checkpoints.after_step(checkpoints.step + 1)
    except TrainingRefused as error:
        return f"refused: {error}"
    except RuntimeError as error:
        return f"failed: {error}"
    return "trained"


def finish():
    checkpoints.finish()


def interrupt():
    """An exception reaches a prompt, as in a notebook."""
    code.InteractiveInterpreter().runsource("raise KeyboardInterrupt")


def catch_an_exception():
    with suppress(KeyboardInterrupt):
        raise KeyboardInterrupt


def fork_a_loader():
    if os.fork() == 0:
        signal.pause()


def fork_and_exit():
    """The fork runs the handlers of ``atexit``."""
    if os.fork() == 0:
        sys.exit()
    os.wait()


def read_the_folder():
    for path in folder.iterdir():
        if path.is_file():
            path.read_bytes()


def lose_locks():
    def fail(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    fcntl.lockf = os.lockf = fail


print("ready", flush=True)
for command in sys.stdin:
    print(globals()[command.strip()](), flush=True)
