"""``rdzv drill`` kills a job, starts it again, and compares the repeated steps with their first run.

- ``probe/`` runs inside the job, and writes fingerprints of each step into a journal.
- ``running/`` starts the command, follows the journal, and ends all processes.
- ``judging/`` plans the starts, and turns their journals into a verdict. It is pure.
- ``drill`` connects those three, and ``report`` prints the verdict.
- ``probe/guesses.py`` has all that the drill guesses about a script, each with its reason.

Functions import what takes long, because ``rdzv --help`` imports this module.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* A *start* is one run of the job's command, and its *goal* says when it is killed.
* The *probe* is the drill's code inside the job, and the *journal* is the file in which it reports.
* An *update* is one call of an optimizer's ``step()``, with the state before it. Its *turn* is a number that grows with
  each update. After each, the job waits until the drill lets it go on.
* *Moments* are an optimizer's state and settings.
* A *survey* lists all tensors of the process. A *copy* is a weight that no optimizer trains, such as a moving average.
* A *delivery* describes the last batch that a ``DataLoader`` has delivered. *Inputs* are the tensors that enter the
  model, and one *is computed* if a module has made it.
* A save is known by the step after which the script made it. To *interrupt* it is to kill the job during it. An
  *export* is a save that no resume reads, such as ``best.pt``.
"""

from __future__ import annotations

import os
from argparse import REMAINDER, ArgumentParser, Namespace

from rdzv_core.command import Action

__all__: list[str] = []


def drill_command(parser: ArgumentParser) -> Action:
    """Check that a training script resumes correctly: kill it, start it again, and compare the repeated steps."""
    parser.usage = "%(prog)s [--kill-at STEP] [--quick] [--overwrite] [--timeout SECONDS] [--json] -- COMMAND ..."
    parser.epilog = (
        "The script writes its real checkpoints, so give it a new output folder. "
        "Exit status: 0 if the resumes that it tried were correct, 1 if one was not, 2 if the drill cannot tell."
    )
    parser.add_argument(
        "--kill-at",
        type=int,
        metavar="STEP",
        help="the optimizer step of the first kill (default: a few steps after the first checkpoint)",
    )
    parser.add_argument(
        "--quick", action="store_true", help="try only one resume: no second one, kill during a save or epoch change"
    )
    parser.add_argument(
        "--overwrite", action="store_true", help="let the job overwrite or delete checkpoints older than the drill"
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=600,
        metavar="SECONDS",
        help="the longest wait for a step, and for a checkpoint of a resumed job (default: %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument("command", nargs=REMAINDER, metavar="COMMAND", help="what runs the whole job on this host")

    def run(given: Namespace) -> int:
        if not os.path.exists("/proc/self/stat"):  # the drill finds the job's processes there
            cannot_tell = 2  # the exit status
            parser.exit(cannot_tell, "The drill needs Linux: this system has no /proc.\n")
        from rdzv_drill.drill import drill
        from rdzv_drill.judging.trials import Options

        command = given.command
        if command[:1] == ["--"]:  # argparse may leave the separator in a REMAINDER
            command = command[1:]
        if not command:
            parser.error("name the command of the job, as in: rdzv drill -- python train.py")
        if given.kill_at is not None and given.kill_at < 2:
            parser.error("--kill-at must be 2 or more: a checkpoint and a step must come before the kill")
        if not given.timeout > 0:  # this also refuses nan
            parser.error("--timeout must be more than 0")

        options = Options(
            kill_at=given.kill_at, timeout=given.timeout, is_quick=given.quick, may_overwrite=given.overwrite
        )
        return drill(command, options, as_json=given.json)

    return run
