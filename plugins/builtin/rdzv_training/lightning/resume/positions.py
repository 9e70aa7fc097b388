"""Keeps a rank's *position*: its place and order in the data, and its random generators.

A *count* is the number of an epoch's batches that are done. A *snapshot* has the states of all generators, as text.
"""

from __future__ import annotations

import base64
import json
import math
import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any

import torch

from rdzv_training.lightning.resume import loader_states, loaders
from rdzv_training.lightning.resume.own_orders import OwnOrder, has_own_order
from rdzv_training.lightning.resume.private import Loop, Wrappers, wrap_draw
from rdzv_training.lightning.resume.redraws import SameDraw, may_draw_again
from rdzv_training.state.generators import read_generators, set_generators
from rdzv_training.state.loaders import (
    RestOfEpoch,
    draw_seed_of_pass,
    find_sampler,
    has_state,
    is_torchs_stream,
    keeps_processes,
    length,
    start_pass,
)

Snapshot = dict[str, str]
"""The states of the process's generators and of the loaders' own, by name. An empty one restores nothing."""

_PROCESS = "process"


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """What one rank needs to go on. The defaults are for a rank of which the checkpoint knows nothing."""

    at_save: Snapshot = field(default_factory=dict)
    within_step: dict[str, Snapshot] = field(default_factory=dict)
    """By count: at the start of a step that a resume repeats, and after each validation within that step."""
    before_start: Snapshot = field(default_factory=dict)
    """Right before the loaders were started for this epoch. Loaders with processes draw their order then."""
    after_start: Snapshot = field(default_factory=dict)
    """Right before the epoch's first batch was fetched. The other loaders draw their order then."""
    before_draws: dict[str, Snapshot] = field(default_factory=dict)
    """By the number of a loader with a state: right before Lightning drew the epoch's order for it."""
    before_prefetch: Snapshot = field(default_factory=dict)
    """Before Lightning fetched a batch ahead, which a resume fetches again."""
    first_batches: dict[str, int] = field(default_factory=dict)
    """By the number of a loader with a sampler of the script's own: the checksum of the epoch's first batch."""
    loader_states: str | None = None
    are_states_of_last_epoch: bool = False
    """A resume repeats the epoch's first batch, which Lightning fetches from a stream while it starts the loader."""
    has_validation_loaders: bool = False
    has_validated: bool = False
    """A sanity check counts too."""

    def as_text(self) -> str:
        """Return the value for a checkpoint."""
        return json.dumps(asdict(self))

    @classmethod
    def from_text(cls, text: str) -> Position:
        """Read what :meth:`as_text` has returned. Fields of a later release are ignored."""
        return cls(**{name: value for name, value in json.loads(text).items() if name in cls.__slots__})


@dataclass(frozen=True, slots=True, kw_only=True)
class _Bookmark:
    """The loaders right before they gave a batch, for a save that comes when they have moved on."""

    pickled_states: bytes
    before_prefetch: Snapshot


class Positions:
    """Follows this rank's position while it trains, and takes it back to a stored one."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._before_start: Snapshot = {}
        self._after_start: Snapshot = {}
        self._before_draws: dict[str, Snapshot] = {}
        self._repeats_draws = False
        self._own_orders: dict[int, OwnOrder] = {}
        """By the number of the loader."""
        self._within_step: dict[str, Snapshot] = {}
        self._bookmarks: dict[int, _Bookmark] = {}
        """By count."""
        self._states_before_start = pickle.dumps([])
        self.has_validated = False

    @property
    def _is_stream(self) -> bool:
        return bool(self._loop.trainer.num_training_batches == math.inf)

    # --- following

    def watch_draws(self, wrappers: Wrappers) -> None:
        """Follow new loaders. One with a state may ask for an order more often when it resumes than when it begins."""
        self._own_orders = {}
        for number, loader in enumerate(self._loop.loaders):
            if has_own_order(loader):
                self._own_orders[number] = OwnOrder(loader, wrappers)
            if has_state(loader):
                wrap_draw(wrappers, find_sampler(loader), partial(self._draw, str(number)))

    def _draw(self, number: str, draw: Callable[[], None]) -> None:
        if self._repeats_draws:
            self.restore_generators(self._before_draws.get(number, {}))
        else:
            self._before_draws[number] = self._take_snapshot()
        draw()

    def note_before_start(self, *, have_loaders_run: bool) -> None:
        """The loaders are about to start an epoch."""
        needs_states = have_loaders_run and self._is_stream and self._loop.trainer.accumulate_grad_batches > 1
        self._states_before_start = pickle.dumps(self._loop.read_loader_states() if needs_states else [])
        self._before_start = self._take_snapshot()
        self._bookmarks = {}
        self._begin_own_orders()

    def _begin_own_orders(self) -> None:
        for order in self._own_orders.values():
            order.begin_epoch()

    def note_after_start(self) -> None:
        """The loaders have started an epoch."""
        self._after_start = self._take_snapshot()

    def begin_step(self, *, may_be_repeated: bool) -> None:
        """A step comes next. ``may_be_repeated`` says that a save may come between two of its batches."""
        count = self._loop.batch_count
        self._within_step = {str(count): self._take_snapshot()} if may_be_repeated else {}
        self._bookmarks = {at: bookmark for at, bookmark in self._bookmarks.items() if at >= count}
        if may_be_repeated or self._loop.prefetched_count:
            self._add_bookmark()

    def continue_step(self, *, has_validated: bool) -> None:
        """Another batch of the same step comes next."""
        if self._within_step and has_validated:
            self._within_step[str(self._loop.batch_count)] = self._take_snapshot()
        if self._loop.prefetched_count:
            self._add_bookmark()

    def read(self, *, is_within_step: bool) -> tuple[Position, int]:
        """Return the position for a save, and how many batches a resume must repeat."""
        loop = self._loop
        within_step = self._within_step if is_within_step else {}
        count = min(map(int, within_step), default=loop.batch_count)

        bookmark = self._find_bookmark(count)
        states = loop.read_loader_states() if bookmark is None else pickle.loads(bookmark.pickled_states)  # noqa: S301
        is_order_drawn = not all(map(loaders.has_fixed_order, loop.loaders))
        checksums = {str(number): order.checksum for number, order in self._own_orders.items()}

        position = Position(
            at_save=self._take_snapshot(),
            within_step=within_step,
            before_start=self._before_start if is_order_drawn else {},
            after_start=self._after_start if is_order_drawn else {},
            before_draws=self._before_draws,
            before_prefetch={} if bookmark is None else bookmark.before_prefetch,
            first_batches={number: checksum for number, checksum in checksums.items() if checksum is not None},
            loader_states=loader_states.encode(states) if any(map(has_state, loop.loaders)) else None,
            are_states_of_last_epoch=self._is_before_start(count),
            has_validation_loaders=bool(loop.validation_loaders),
            has_validated=self.has_validated,
        )
        return position, loop.batch_count - count

    def _is_before_start(self, count: int) -> bool:
        return count == 0 and self._is_stream

    def _find_bookmark(self, count: int) -> _Bookmark | None:
        """Return the loaders' states after ``count`` batches, or ``None`` if a save takes their present states."""
        if self._is_before_start(count):
            return _Bookmark(pickled_states=self._states_before_start, before_prefetch={})
        if self._loop.is_last_batch:
            return None
        return self._bookmarks.get(count)

    def _add_bookmark(self) -> None:
        loop = self._loop
        if any(map(has_state, loop.loaders)):
            before_prefetch = self._take_snapshot() if loop.prefetched_count else {}
            bookmark = _Bookmark(
                pickled_states=pickle.dumps(loop.read_loader_states()), before_prefetch=before_prefetch
            )
            self._bookmarks[loop.batch_count + loop.prefetched_count] = bookmark

    # --- going back

    def restore_validation(self, position: Position) -> None:
        """Bring the validation loaders as far as they were, so that the next validation draws as many numbers."""
        self.has_validated = position.has_validated
        if position.has_validated:
            for loader in filter(keeps_processes, self._loop.validation_loaders):
                iter(loader)

    def continue_epoch(self, position: Position, states: list[Any], skipping: list[Any]) -> list[Iterator[Any]]:
        """Start each loader at the loop's count, in the order that it had. Return the passes.

        ``skipping`` has the loaders that we advance ourselves. So we do with a sampler of the script's own that
        repeats its order. The others restore their place, or begin anew.
        """
        loop = self._loop
        self._before_start = position.before_start
        self._after_start = position.after_start
        self._before_draws = dict(position.before_draws)
        if position.before_prefetch:
            bookmark = _Bookmark(pickled_states=pickle.dumps(states), before_prefetch=position.before_prefetch)
            self._bookmarks = {loop.batch_count: bookmark}

        for loader in loop.loaders:
            loaders.set_epoch(loader, loop.trainer.current_epoch)
        if position.are_states_of_last_epoch:
            self.restore_generators(position.before_start)
            return self.begin_epoch(states, 0)

        loop.load_loader_states(states)
        rests = [RestOfEpoch(loader, self._count_skipped(loader)) for loader in skipping]
        own_orders = self._prepare_own_orders(position)

        # A pass whose processes were running drew no seed for them before its order, as the pass of a resume will.
        self.restore_generators(position.before_start)
        for loader, rest in zip(skipping, rests, strict=True):
            if self._were_processes_running(loader):
                rest.draw_ahead()
        for loader, order in own_orders:
            if self._were_processes_running(loader):
                order.draw_ahead()

        with ExitStack() as stack:
            for rest in rests:
                stack.enter_context(rest.installed())
            for same_draw in self._make_same_draws(position):
                stack.enter_context(same_draw.installed())
            self._repeats_draws = bool(position.before_draws)
            passes = [start_pass(loader) for loader in loop.loaders]
            self._repeats_draws = False

        self.restore_generators(position.after_start)
        for rest in rests:
            rest.draw_order()
        for _, order in own_orders:
            order.finish_resume()
        self.restore_generators(position.before_prefetch)
        return passes

    def _prepare_own_orders(self, position: Position) -> list[tuple[Any, OwnOrder]]:
        """Return each loader whose own sampler may have to skip batches, together with its order."""
        prepared = []
        for number, order in self._own_orders.items():
            loader = self._loop.loaders[number]
            checksum = position.first_batches.get(str(number))
            if checksum is not None:
                order.prepare_resume(checksum, self._count_skipped(loader))
                prepared.append((loader, order))
        return prepared

    def _make_same_draws(self, position: Position) -> list[SameDraw[Snapshot]]:
        """Return a stand-in for each sampler that a resume would ask too often.

        Those that Lightning has wrapped need none, because :meth:`_draw` repeats their draws.
        """
        same_draws = []
        for number, loader in enumerate(self._loop.loaders):
            if may_draw_again(loader) and str(number) not in position.before_draws:
                had_processes = self._were_processes_running(loader)
                same_draws.append(
                    SameDraw(loader, self._take_snapshot, self.restore_generators, had_processes=had_processes)
                )
        return same_draws

    def _were_processes_running(self, loader: Any) -> bool:
        """Whether an undisturbed training begins the present epoch with the loader's processes of the last one."""
        return keeps_processes(loader) and bool(self._loop.trainer.current_epoch > 0)

    def begin_epoch(self, states: list[Any], batches_before: int) -> list[Iterator[Any]]:
        """Start the loaders as if they had given ``batches_before`` batches in the last epoch. Return the passes."""
        self.note_before_start(have_loaders_run=False)
        self._states_before_start = pickle.dumps(states)
        for loader in self._loop.loaders:
            if self._were_processes_running(loader):
                iter(loader)  # their start draws a seed
        self._begin_own_orders()
        self._loop.load_loader_states(states)

        at_their_end = []
        for loader in self._loop.loaders:
            has_old_state = bool(states) and has_state(loader)
            if has_old_state and self._was_used_up(loader, batches_before):
                at_their_end.append(loader)
            elif has_old_state:
                loaders.abandon_pass(loader)

        self.restore_generators(self._before_start)
        return [self._start_at_end(loader) if loader in at_their_end else iter(loader) for loader in self._loop.loaders]

    def _was_used_up(self, loader: Any, batch_count: int) -> bool:
        """With a limit, an epoch ends before the loader's last batch."""
        if self._is_stream:
            return True
        return 0 < length(loader) <= batch_count

    def _start_at_end(self, loader: Iterable[Any]) -> Iterator[Any]:
        """At the end of an epoch, some loaders take their state for the next epoch, and others for an empty rest."""
        snapshot = self._take_snapshot()
        batches = iter(loader)
        if is_torchs_stream(loader):  # it may have started twice, to get past its end
            self.restore_generators(snapshot)
            draw_seed_of_pass(loader)

        if first := list(islice(batches, 1)):
            return chain(first, batches)
        self.restore_generators(snapshot)
        return iter(loader)

    def _count_skipped(self, loader: Any) -> int:
        count = self._loop.batch_count
        is_cycled = self._loop.cycles_short_loaders and count > length(loader) > 0
        return (count - 1) % len(loader) + 1 if is_cycled else count

    # --- the generators

    def restore_generators(self, snapshot: Snapshot) -> None:
        """Set each generator that the snapshot has."""
        if _PROCESS in snapshot:
            set_generators(snapshot[_PROCESS], self._loop.trainer.strategy.root_device)
        for name, generator in self._find_generators().items():
            if name in snapshot:
                generator.set_state(torch.frombuffer(bytearray(base64.b64decode(snapshot[name])), dtype=torch.uint8))

    def _take_snapshot(self) -> Snapshot:
        snapshot = {_PROCESS: read_generators(self._loop.trainer.strategy.root_device)}
        for name, generator in self._find_generators().items():
            snapshot[name] = base64.b64encode(bytes(generator.get_state().tolist())).decode()
        return snapshot

    def _find_generators(self) -> dict[str, torch.Generator]:
        generators = {}
        for kind, of_kind in (("training", self._loop.loaders), ("validation", self._loop.validation_loaders)):
            for number, generator in enumerate(chain.from_iterable(map(loaders.list_generators, of_kind))):
                generators[f"{kind} {number}"] = generator
        return generators
