"""What ``rdzv_training`` may use of the launcher. All of it runs in a worker, and works without a launcher too."""

from rdzv_launcher import worker
from rdzv_launcher.log_output import make_log_visible
from rdzv_launcher.worker import _allow_transfer as allow_transfer
from rdzv_launcher.worker import _expect_steps as expect_steps
from rdzv_launcher.worker import _extend_pause as extend_pause
from rdzv_launcher.worker import _pause_steps as pause_steps
from rdzv_launcher.worker import _peek_notice as peek_notice
from rdzv_launcher.worker import _public as worker_api
from rdzv_launcher.worker import _uploading as uploading
from rdzv_launcher.worker import _yield_to_guard as yield_to_guard
from rdzv_launcher.worker import scratch
from rdzv_launcher.worker.board import WORK
from rdzv_launcher.worker.notes import ResumeWarning, post
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_launcher.worker.saves_memory import SavesMemory, find_saves
from rdzv_launcher.worker.sigterm import defer_after_handler, withhold_from_handler
from rdzv_launcher.worker.time_stamps import hide_start_time

__all__ = [
    "ResumeWarning",
    "SavesMemory",
    "TrainingRefused",
    "allow_transfer",
    "defer_after_handler",
    "expect_steps",
    "extend_pause",
    "find_saves",
    "has_launcher",
    "hide_start_time",
    "make_log_visible",
    "pause_steps",
    "peek_notice",
    "post",
    "read_work",
    "scratch",
    "uploading",
    "withhold_from_handler",
    "worker_api",
    "yield_to_guard",
]


def has_launcher() -> bool:
    """Whether a launcher of ours has started this worker. The first call installs the hooks that a fork lacks."""
    return worker._slot() is not None


def read_work() -> float:
    """Return the compute time that this worker has last reported; 0 without a launcher."""
    slot = worker._slot()
    return 0.0 if slot is None else slot[WORK]
