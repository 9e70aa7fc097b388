"""The verdict on two starts. What the drill has not seen is neither a pass nor a fault."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from rdzv_drill.judging import findings
from rdzv_drill.judging.data import compare_data
from rdzv_drill.judging.findings import Cost, Finding, Outcome, Result, Verdict
from rdzv_drill.judging.pairing import Replay, find_replays
from rdzv_drill.judging.starts import Ending, Start
from rdzv_drill.judging.state import compare_random, compare_state

FEWEST_STEPS = 3
"""The second start makes at least so many, in case it loads an older checkpoint than the last that was saved."""

_UNSEEN = (
    "The drill reaches Python through PYTHONPATH. So the command must keep the front of that variable, "
    "and must not use python -I, -E or -S, a container or another host."
)


def steps_to_repeat(first: Start) -> int:
    """Return how many steps the second start must make. Without a save in sight, it may have to make all."""
    return max(first.last_step - max(first.saves, default=0), FEWEST_STEPS)


def obstacle(first: Start) -> Verdict | None:
    """Return a verdict if the first start gives nothing to compare with."""
    if first.ending is Ending.KILLED and not _has_restarted(first):
        return None
    return _unknown(_why_over(first, "first"), first)


def judge(first: Start, second: Start) -> Verdict:
    """Compare the second start with a first one that has no :func:`obstacle`."""
    old, new = first.by_rank(), second.by_rank()
    is_whole = second.ending in (Ending.KILLED, Ending.EXITED) and not _has_restarted(second)
    if not is_whole or old.keys() != new.keys():
        return _judge_end(first, second, ())
    if (replays := find_replays(old, new)) is None:
        return _judge_fresh_start(first, second)
    rows = _merge(
        {rank: [*compare_state(one), *compare_data(one), *compare_random(one)] for rank, one in replays.items()}
    )
    cost = _cost(first, second, _first_repeated(replays))
    if any(save > cost.resumed_after for save in first.saves):
        detail = f"it loads that of step {cost.resumed_after}, although it has saved after step {first.saves[-1]}"
        rows.append(Finding(part="checkpoint", result=Result.REMARK, detail=detail, ranks=tuple(old)))
    if wrong := [row.part for row in rows if row.result is Result.NOT_RESTORED]:
        reason = f"Not restored: {', '.join(wrong)}."
        return Verdict(outcome=Outcome.WRONG, reason=reason, findings=tuple(rows), cost=cost)
    if second.ending is Ending.EXITED and (second.status or second.steps < cost.steps):
        return _judge_end(first, second, rows)
    if unknown := [f"{row.part.capitalize()}: {row.detail}." for row in rows if row.result is Result.UNKNOWN]:
        return Verdict(outcome=Outcome.UNKNOWN, reason=" ".join(unknown), findings=tuple(rows), cost=cost)
    return Verdict(outcome=Outcome.RIGHT, findings=tuple(rows), cost=cost)


def _judge_fresh_start(first: Start, second: Start) -> Verdict:
    """The second start has nothing that the first one has trained."""
    old, new = first.by_rank(), second.by_rank()
    if not first.saves:
        return _unknown(_no_checkpoint(first))
    is_initial = all(new[rank][0].state.weights == old[rank][0].state.weights for rank in old)
    if is_initial and not _has_trained(first):
        return _unknown(
            f"No weight has changed before the checkpoint of step {first.saves[-1]}. "
            "So a resume looks like a new start. Check that the model learns, or choose a later step."
        )
    if is_initial:
        detail = f"it begins at step 0 again, although it has saved after step {first.saves[-1]}"
    else:
        detail = "the first start never had these: it begins at step 0 with new ones, or loads them with a loss"
    row = Finding(part="weights", result=Result.NOT_RESTORED, detail=detail, remedy=findings.LOAD, ranks=tuple(old))
    cost = _cost(first, second, 1) if is_initial else None
    return Verdict(outcome=Outcome.WRONG, reason="Not restored: weights.", findings=(row,), cost=cost)


def _has_trained(first: Start) -> bool:
    """Whether the last checkpoint has other weights than the first step."""
    early = {(one.rank, one.optimizer, one.state.weights) for one in first.updates if one.step <= first.saves[-1] + 1}
    return len(early) > len({(rank, optimizer) for rank, optimizer, _ in early})


def _judge_end(first: Start, second: Start, rows: Sequence[Finding]) -> Verdict:
    """The second start has not made its steps. That is the script's fault if it has ended by itself."""
    reason = _why_over(second, "second")
    is_own_end = second.ending is Ending.EXITED and second.status is not None and 0 <= second.status < 126
    if not is_own_end or second.is_disturbed or not second.is_probed:
        return _unknown(reason, second)
    if not first.saves and not rows:
        return _unknown(f"{reason} {_no_checkpoint(first)}", second)
    how = f"fails with status {second.status}" if second.status else "ends"
    when = f"after {second.steps} of the repeated steps" if second.steps else "before its first step"
    detail = f"the second start {how} {when}"
    remedy = findings.LOAD if second.status else findings.COUNTER
    row = Finding(part="restart", result=Result.NOT_RESTORED, detail=detail, remedy=remedy)
    reason = f"{detail.capitalize()}."
    return Verdict(outcome=Outcome.WRONG, reason=reason, findings=(*rows, row), output=second.output)


def _unknown(reason: str, start: Start | None = None) -> Verdict:
    return Verdict(outcome=Outcome.UNKNOWN, reason=reason, output=start.output if start else ())


def _no_checkpoint(first: Start) -> str:
    return (
        f"The drill saw no checkpoint before the kill at step {first.last_step}. "
        "Choose a later step with --kill-at, or let the script save sooner."
    )


def _has_restarted(start: Start) -> bool:
    return any(len({update.pid for update in updates}) > 1 for updates in start.by_rank().values())


def _why_over(start: Start, which: str) -> str:
    """Say why a start has not made its steps."""
    subject = f"The {which} start"
    no_optimizer = "The drill saw no step of an optimizer of torch.optim."
    if start.ending is Ending.NOT_STARTED:
        return f"The command did not start: {start.error}."
    if start.ending is Ending.PROBE_FAILED:
        return f"The drill could not read the job: {start.error}."
    if _has_restarted(start):
        return f"Several processes of the {which} start have trained as the same rank. A worker may have crashed."
    if start.ending is Ending.UNSEEN:
        return f"A process of the job uses torch, but the drill cannot see into it. {_UNSEEN}"
    if start.ending is Ending.KILLED:
        return f"{subject} has other ranks than the first."
    if start.ending is Ending.RANKS_MISSING:
        done = len({update.rank for update in start.updates if update.step >= start.last_step})
        return (
            f"Only {done} of {start.updates[-1].world} ranks have reached step {start.last_step}. "
            "The whole job must run on this host, and each rank needs an optimizer."
        )
    when = f"after step {start.steps}" if start.steps else "before its first step"
    if start.status:
        how = f"was killed by signal {-start.status}" if start.status < 0 else f"failed with status {start.status}"
        return f"{subject} {how} {when}."
    if start.ending is Ending.TIMED_OUT:
        reason = f"{subject} stood still {when}, for longer than --timeout."
        return reason if start.steps else f"{reason} {no_optimizer if start.is_probed else _UNSEEN}"
    if start.steps:
        return f"{subject} ended {when}, before the kill at step {start.last_step}. Choose an earlier step."
    if not start.is_probed:
        return f"{subject} ended, and the drill saw no Python in it. {_UNSEEN}"
    return f"{subject} ended. {no_optimizer} If it found the checkpoint of a finished job, use a new folder. {_UNSEEN}"


def _first_repeated(replays: Mapping[int, Replay]) -> int:
    return min(replay.pairs[0][0].step for replay in replays.values() if replay.pairs)


def _cost(first: Start, second: Start, step: int) -> Cost:
    """The steps after the first repeated one are timed in the first start, which has made all of them."""

    def end_of(start: Start, step: int) -> float:
        return max(update.at for update in start.updates if update.step == step)

    waited = end_of(second, 1) - second.began
    return Cost(
        resumed_after=step - 1,
        steps=first.last_step - step + 1,
        seconds=round(waited + end_of(first, first.last_step) - end_of(first, step), 3),
        seconds_to_first_step=round(waited, 3),
    )


def _merge(by_rank: Mapping[int, Sequence[Finding]]) -> list[Finding]:
    """Keep the first of the worst findings of each part, and name its ranks unless all have it."""
    rows = []
    for part in dict.fromkeys(finding.part for found in by_rank.values() for finding in found):
        own = [(rank, finding) for rank, found in by_rank.items() for finding in found if finding.part == part]
        worst = min((finding for _, finding in own), key=lambda finding: list(Result).index(finding.result))
        ranks = tuple(dict.fromkeys(rank for rank, finding in own if finding.result is worst.result))
        detail = worst.detail
        if detail and len(ranks) < len({rank for rank, _ in own}):
            detail = f"on rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}, {detail}"
        rows.append(replace(worst, detail=detail, ranks=ranks))
    return rows
