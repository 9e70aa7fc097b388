"""The set-ups of the sweep. A first run has eight steps, and most set-ups save after every second step."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import timedelta

LAST_STEP = 8
FIRST_AND_LAST_SAVE = (2, LAST_STEP)

# The order of a copy is arbitrary. This one is the worst: the newest file gets the oldest time.
COPY_WITHOUT_TIMES = 'n=1000; ls -td run/* | while read f; do touch -h -d @$((n += 1)) "$f"; done'


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    folder: str | None = "run"
    ranks: int = 1
    has_own_disks: bool = False

    first_run_with: str = "ours"
    """Or "nothing", for a job that adopts our two lines later; or "0.1.23"."""
    steps_without_us: int = 0
    """The first run resumes from a run of so many steps without our two lines."""
    resumes: bool = True
    """False for a script that has our callback, but passes no checkpoint to its trainer."""
    killed_steps: tuple[int, ...] = (LAST_STEP,)
    """The first run is killed at each file operation of these steps. It also runs to its end."""
    change: str = ""
    """A shell command that a user runs after the first run has ended."""
    moved_to: str | None = None
    rollback_to: int | None = None
    """The step that the user has chosen with that command."""

    options: dict = field(default_factory=dict)
    """For Lightning's ``Trainer``, or for ``TrainingArguments``."""

    # Only for Lightning
    savers: tuple[dict, ...] = ()
    """The arguments of each ``ModelCheckpoint``. A name in capitals is an attribute of its class."""
    has_logger: bool = False
    saves_in_background: bool = False
    is_sharded: bool = False
    raises_after: int | None = None
    saves_at_exception_in: str | None = None
    notice: tuple[int, str] | None = None
    """After this step, the first run saves to this file, as our callback does at a notice."""
    exports_weights_to: str | None = None

    # Only for Transformers
    is_first_save_best: bool = False
    saves_adapter: bool = False
    callback_adds_file: bool = False
    sigterm: tuple[str, int] | None = None
    """After this event of this step, the trainer wants to save for ``enable_jit_checkpoint``."""


LAST = {"save_last": True}
LINK = {"save_last": "link"}
EVERY_STEP = {"save_last": True, "save_top_k": -1, "filename": "{step}"}
BEST = {"filename": "best", "monitor": "falls"}
BEST_WEIGHTS = BEST | {"save_weights_only": True}
SLASH = {"filename": "{step}-{val/loss:.1f}"}
DEFAULT_FOLDER = {"dirpath": None}

SAVERS = {
    "defaults": {},
    "one name": {"filename": "model"},
    "one name without versions": {"filename": "model", "enable_version_counter": False},
    "a metric in the name": {"filename": "{epoch}-{falls:.1f}"},
    "a slash in a metric": SLASH,
    "a slash in a hidden metric": SLASH | {"auto_insert_metric_name": False},
    "a subfolder in the name": {"filename": "sub/{step}"},
    "the last is best": {"monitor": "falls"},
    "the first is best": {"monitor": "rises"},
    "the two best": {"monitor": "rises", "mode": "max", "save_top_k": 2},
    "keeps none": {"save_top_k": 0},
    "keeps all": {"save_top_k": -1},
    "verbose": {"verbose": True},
    "only weights": {"save_weights_only": True},
    "by steps": {"every_n_train_steps": 2},
    "every second epoch": {"every_n_epochs": 2},
    "by time": {"train_time_interval": timedelta(0)},
    "after the validation": {"save_on_train_epoch_end": False},
    "the default folder": DEFAULT_FOLDER,
    "another folder": {"dirpath": "elsewhere"},
    "another extension": {"FILE_EXTENSION": ".pt"},
}


def lightning_with_one_saver() -> Iterator[tuple[str, Setup]]:
    for name, saver in SAVERS.items():
        killed_steps = FIRST_AND_LAST_SAVE if saver in ({}, DEFAULT_FOLDER, SLASH) else (LAST_STEP,)
        yield name, Setup(savers=(saver,))
        yield f"{name}, last", Setup(savers=(saver | LAST,), killed_steps=killed_steps)

    for name in ("defaults", "the first is best", "a slash in a metric", "the default folder"):
        yield f"{name}, link", Setup(savers=(SAVERS[name] | LINK,))


def lightning_after(change: str, **fields) -> Setup:
    return replace(Setup(savers=(EVERY_STEP,), killed_steps=(), change=change), **fields)


LATER_FILES = "run/last.ckpt run/step=[68].ckpt"
LIGHTNING = {
    **dict(lightning_with_one_saver()),
    "save_on_exception": Setup(savers=(LAST | {"save_on_exception": True},), raises_after=7),
    "a save at an exception elsewhere": Setup(savers=({},), saves_at_exception_in="faults", raises_after=7),
    "last, then best weights": Setup(savers=(LAST, BEST_WEIGHTS)),
    "best weights, then last": Setup(savers=(BEST_WEIGHTS, LAST), killed_steps=FIRST_AND_LAST_SAVE),
    "last, then best": Setup(savers=(LAST, BEST)),
    "two savers with last": Setup(savers=(LAST, BEST | LAST)),
    "saves in another folder, the best and its last here": Setup(
        savers=({"dirpath": "elsewhere"}, BEST | LAST | {"monitor": "rises"})
    ),
    "last in another folder, best here": Setup(savers=(LAST | {"dirpath": "elsewhere"}, BEST | {"monitor": "rises"})),
    "last here, best in a subfolder": Setup(savers=(LAST, BEST | {"dirpath": "run/best"})),
    "a logger's folder": Setup(savers=(LAST | DEFAULT_FOLDER,), has_logger=True),
    "the default folder in ours": Setup(savers=(LAST | DEFAULT_FOLDER,), options={"default_root_dir": "run"}),
    "the default folder without a saver": Setup(),
    "home": Setup(savers=(LAST,), folder="~/run"),
    "home and a notice": Setup(savers=(LAST,), folder="~/run", notice=(7, "~/run/notice.ckpt"), raises_after=7),
    "a notice in last.ckpt": Setup(savers=(LAST,), notice=(7, "run/last.ckpt"), raises_after=7),
    "an earlier notice in last.ckpt": Setup(savers=(LAST,), notice=(1, "run/last.ckpt")),
    "the default folder and a notice": Setup(savers=(LAST | DEFAULT_FOLDER,), notice=(3, "run/notice.ckpt")),
    "only weights and a notice": Setup(savers=(LAST | {"save_weights_only": True},), notice=(3, "run/notice.ckpt")),
    "never resumes": Setup(savers=(LAST,), resumes=False, killed_steps=()),
    "exported weights": Setup(savers=(LAST,), exports_weights_to="run/final.ckpt"),
    "background saves": Setup(savers=(LAST,), saves_in_background=True, killed_steps=()),
    "two ranks": Setup(savers=(LAST, BEST_WEIGHTS), ranks=2),
    "two ranks, the default folder": Setup(savers=(LAST | DEFAULT_FOLDER,), ranks=2),
    "two ranks, sharded": Setup(savers=({},), ranks=2, is_sharded=True),
    "adopted": Setup(savers=(LAST,), first_run_with="nothing"),
    "adopted, link": Setup(savers=(LINK,), first_run_with="nothing"),
    "adopted, best weights": Setup(savers=(LAST, BEST_WEIGHTS), first_run_with="nothing"),
    "adopted, the default folder": Setup(savers=(LAST | DEFAULT_FOLDER,), first_run_with="nothing"),
    "adopted, the default folder without versions": Setup(
        savers=(LAST | DEFAULT_FOLDER | {"enable_version_counter": False},), first_run_with="nothing"
    ),
    "upgraded": Setup(savers=(LAST, BEST_WEIGHTS), first_run_with="0.1.23"),
    "upgraded, home and a notice": Setup(
        savers=(LAST,), folder="~/run", notice=(7, "~/run/notice.ckpt"), raises_after=7, first_run_with="0.1.23"
    ),
    "a cut file": lightning_after("head -c 900 run/last.ckpt > run/step=9.ckpt"),
    "an old broken link": lightning_after("ln -s gone.ckpt run/last-v1.ckpt"),
    "moved": lightning_after("mv run moved", moved_to="moved"),
    "moved, a slash in a metric": lightning_after("mv run moved", moved_to="moved", savers=(SLASH,)),
    "copied without times": lightning_after(COPY_WITHOUT_TIMES),
    "adopted, copied without times": lightning_after(COPY_WITHOUT_TIMES, first_run_with="nothing"),
    "upgraded, copied without times": lightning_after(COPY_WITHOUT_TIMES, first_run_with="0.1.23"),
    "rollback: delete": lightning_after(f"rm {LATER_FILES}", rollback_to=4),
    "rollback: rename": lightning_after(f"for f in {LATER_FILES}; do mv $f $f.bad; done", rollback_to=4),
    "rollback: move down": lightning_after(f"mkdir run/bad; mv {LATER_FILES} run/bad", rollback_to=4),
    "an old file is touched": lightning_after("touch run/step=4.ckpt"),
    "rollback: beside the best": lightning_after(
        f"rm {LATER_FILES}", savers=(EVERY_STEP, BEST | {"dirpath": "run/best"}), rollback_to=4
    ),
}

EVALUATES = {"eval_strategy": "steps", "eval_steps": 2}
KEEPS_BEST = EVALUATES | {"load_best_model_at_end": True}
JIT = {"enable_jit_checkpoint": True}
IN_STEP_7 = {"sigterm": ("on_optimizer_step", 6), "killed_steps": (7,)}


def limit(number: int | None, options: dict | None = None, **fields) -> Setup:
    return Setup(options={"save_total_limit": number} | (options or {}), **fields)


def transformers_after(change: str, number: int | None = None, **fields) -> Setup:
    return limit(number, killed_steps=(), change=change, **fields)


TRANSFORMERS = {
    "no limit": limit(None),
    "limit 1": limit(1, killed_steps=FIRST_AND_LAST_SAVE),
    "limit 2": limit(2),
    "limit 3": limit(3),
    **{f"limit {n}, the first is best": limit(n, KEEPS_BEST, is_first_save_best=True) for n in (1, 2, 3)},
    "limit 1, the last is best": limit(1, KEEPS_BEST),
    "home": limit(3, folder="~/run"),
    "no output_dir": limit(3, folder=None, killed_steps=()),
    "limit 1, an adapter": limit(1, saves_adapter=True),
    "a callback's file": limit(3, callback_adds_file=True),
    "a callback's file in the first save": limit(3, callback_adds_file=True, killed_steps=(2,)),
    "a callback's file in the first save, by epochs": limit(
        3, {"save_strategy": "epoch", "save_steps": 1}, callback_adds_file=True, killed_steps=(2,)
    ),
    "a callback's file after the best": limit(
        3, KEEPS_BEST, is_first_save_best=True, callback_adds_file=True, killed_steps=(4,)
    ),
    "limit 1, a callback's file": limit(1, callback_adds_file=True),
    "limit 2, a callback's file": limit(2, KEEPS_BEST, is_first_save_best=True, callback_adds_file=True),
    "jit in a step": limit(3, JIT, **IN_STEP_7),
    "limit 1, jit in a step": limit(1, JIT, **IN_STEP_7),
    "jit over a marked save": limit(3, JIT, sigterm=("on_save", 6), killed_steps=(6, 7)),
    "jit before the optimizer": limit(3, JIT | {"save_steps": 4}, sigterm=("on_step_begin", 5), killed_steps=()),
    "jit without regular saves": limit(None, JIT | {"save_strategy": "no"}, **IN_STEP_7),
    "adopted": limit(3, first_run_with="nothing"),
    "adopted before a callback's file": limit(3, steps_without_us=6, callback_adds_file=True),
    "never resumes": limit(None, resumes=False, killed_steps=()),
    "limit 1, adopted": limit(1, first_run_with="nothing"),
    "upgraded": limit(3, first_run_with="0.1.23"),
    "two ranks": limit(3, ranks=2),
    "two ranks in the first save": limit(3, ranks=2, killed_steps=(2,)),
    "limit 1, two ranks": limit(1, ranks=2),
    "two ranks, own disks": limit(3, {"save_on_each_node": True}, ranks=2, has_own_disks=True),
    "dropped, and adopted again": transformers_after("rm run/checkpoint-[68]/whole"),
    "copied without empty files": transformers_after("find run -empty -type f -delete", 3),
    "copied without times": transformers_after(COPY_WITHOUT_TIMES),
    "moved": transformers_after("mv run moved", moved_to="moved"),
    "power loss": transformers_after("cd run/checkpoint-8; rm whole; truncate -s 99 model.safetensors"),
    "rollback: delete": transformers_after("rm -r run/checkpoint-[68]", rollback_to=4),
    "rollback: rename": transformers_after("for f in run/checkpoint-[68]; do mv $f $f-bad; done", rollback_to=4),
    "rollback: copy in": transformers_after("mv run bad; mkdir run; cp -r bad/checkpoint-4 run", rollback_to=4),
    "limit 2, by epochs": limit(2, {"save_strategy": "epoch"}),
    "limit 2, no saves": limit(2, {"save_strategy": "no"}),
    "limit 2, only the model": limit(2, {"save_only_model": True}),
    "limit 2, only the best": limit(2, EVALUATES | {"save_strategy": "best", "metric_for_best_model": "loss"}),
    "limit 2, restored callbacks": limit(
        2, {"save_steps": 0.25, "restore_callback_states_from_checkpoint": True, "save_on_each_node": True}
    ),
    "limit 2, greater is better": limit(
        2, KEEPS_BEST | {"metric_for_best_model": "loss", "greater_is_better": True, "ignore_data_skip": True}
    ),
}

SETUPS = {"lightning": LIGHTNING, "transformers": TRANSFORMERS}
