"""Closing, leaving, shutting down: who may end a job for the others, and what they are told."""

from __future__ import annotations

import math
import re
import threading

import pytest

from rdzv_core.api import Observers
from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousVetoError,
)
from rdzv_core.events import NodeLeft, RoundCompleted, RunBeginsAnew, RunClosed
from rdzv_engine.machine import job_end
from tests.engine.runtime.party import BRISK, SOON, Party

# --- closed ---------------------------------------------------------------------------------------------------


def test_a_joiner_is_told_by_whom_when_and_why_the_run_was_closed(party: Party):
    waiting = party.guest(2, 2)
    joining = waiting.joins()
    party.seen(waiting)
    closer = party.guest(2, 2)
    closer.handler.set_closed()
    with pytest.raises(RendezvousClosedError) as told:
        joining.result(within=SOON)
    assert re.match(
        r"Run 'job-7' was closed at [\d-]{10} [\d:.]{12} UTC: "
        r"set_closed\(\) was called\. Its id is free again 60 s after its last node has left; until then use another\.",
        told.value.message,
    )


def test_a_second_close_does_not_replace_the_first(party: Party):
    guests = [party.guest(1, 2) for _ in range(2)]
    party.meet(*guests)
    guests[0].handler.set_closed()
    assert [guest.handler.is_closed() for guest in guests] == [True, True]
    assert guests[1].event(RunClosed).by == guests[0].handler.node_id
    guests[1].handler.set_closed()
    assert party.register.closed.by == guests[0].handler.node_id


def test_a_member_of_a_closed_run_is_not_told_to_re_form(party: Party):
    guests = [party.guest(1, 2) for _ in range(2)]
    party.meet(*guests)
    guests[0].handler.shutdown()
    guests[1].event(RunClosed)
    assert guests[1].handler.num_nodes_waiting() == 0


def test_closing_needs_no_join(party: Party):
    outsider = party.guest(1, 2)
    assert not outsider.handler.is_closed()
    outsider.handler.set_closed()
    assert party.register.closed is not None
    assert not party.records


def test_nobody_who_is_refused_prolongs_the_time_for_which_a_run_is_closed(party: Party):
    party.guest(1, 2).handler.set_closed()
    party.guests[0].handler.shutdown()
    expires = party.expires
    assert expires < math.inf, "counted from the moment at which the last node left"
    late = party.guest(1, 2)
    with pytest.raises(RendezvousClosedError):
        late.handler.next_rendezvous()
    late.handler.shutdown()
    assert party.expires == expires


# --- the same id again ----------------------------------------------------------------------------------------


def test_a_run_that_has_ended_begins_anew_with_nodes_that_come_later(party: Party):
    for _ in range(3):
        guests = [party.guest(2, 2) for _ in range(2)]
        assert sorted((info.rank, info.world_size) for info in party.meet(*guests)) == [(0, 2), (1, 2)]
        assert party.register.round == 1
        for guest in guests:
            assert guest.handler.shutdown()
    assert len({guest.event(RoundCompleted).round_id for guest in party.guests}) == 3


def test_the_next_life_does_not_expire_with_the_news_that_the_last_has_ended(party: Party):
    party.meet(first := party.guest(1, 1, store_outage_timeout=1.0))
    first.handler.shutdown()
    soon = party.expires
    party.meet(party.guest(1, 1, keep_alive_interval=100.0))
    party.until("it is kept for longer, long before the next keep-alive", lambda: party.expires > soon + 100.0)


def test_it_begins_anew_only_when_the_nodes_of_before_have_left(party: Party):
    first, still_there = [party.guest(1, 2) for _ in range(2)]
    party.meet(first, still_there)
    first.handler.shutdown()
    again = party.guest(1, 1)
    joining = again.joins()
    assert again.event(RunBeginsAnew).reason.startswith("the run has ended: closed by")
    party.until("it waits", lambda: party.seen(again).after == party.register.life)
    assert party.register.closed is not None
    assert still_there.handler.num_nodes_waiting() == 0, "nobody disturbs who is still finishing"
    still_there.handler.shutdown()
    assert joining.result(within=SOON).world_size == 1


def test_a_member_of_a_run_that_has_failed_is_told_to_stop_and_then_why(party: Party):
    """Else its workers wait in their collective for peers that do not come."""
    failed, hangs = [party.guest(1, 2) for _ in range(2)]
    party.meet(failed, hangs)
    failed.handler.end("failed", "its workers have failed")
    party.until("it is told", lambda: hangs.handler.num_nodes_waiting() == 1)
    with pytest.raises(
        RendezvousClosedError,
        match=r"\(failed\): its workers have failed \(host host-0\)\. To run the job again, start",
    ):
        hangs.handler.next_rendezvous()


# --- shutdown -------------------------------------------------------------------------------------------------


def test_shutdown_closes_the_run_that_it_is_of_and_withdraws(party: Party):
    guest = party.guest(1, 1)
    party.meet(guest)
    assert guest.handler.shutdown() is True
    assert party.register.closed.reason == "shutdown() was called"
    assert not party.records
    assert guest.stores.closed == 1
    assert guest.kinds()[-1] == "NodeLeft"


def test_shutdown_again_does_nothing(party: Party):
    guest = party.guest(1, 1)
    party.meet(guest)
    guest.handler.shutdown()
    assert guest.handler.shutdown() is True
    assert guest.kinds().count("NodeLeft") == 1


def test_shutdown_of_a_handler_that_was_never_used(party: Party):
    handler = party.guest(1, 1).handler
    assert handler.shutdown() is True
    with pytest.raises(RendezvousClosedError, match="has left run 'job-7'"):
        handler.next_rendezvous()
    assert party.threads() == []
    assert party.register is None
    assert handler.is_closed() is False


def test_shutdown_during_the_checks_of_the_first_join_ends_that_join(party: Party):
    def check(_run_id: str, _node_id: str) -> None:
        guest.handler.shutdown()

    guest = party.guest(1, 1, observers=Observers(before_join=check))
    with pytest.raises(RendezvousClosedError):
        guest.handler.next_rendezvous()
    assert not party.records


def test_a_handler_can_join_after_a_leave_before_its_first_call(party: Party):
    guest = party.guest(1, 1)
    assert guest.handler.leave("to be sure") is True
    assert party.meet(guest)[0].world_size == 1


@pytest.mark.parametrize("change", ["this node leaves", "another node leaves", "the run is closed"])
def test_each_end_of_a_round_makes_it_no_longer_current(party: Party, change: str):
    this, other = (party.guest(1, 2) for _ in range(2))
    party.meet(this, other)
    assert this.handler.round_is_current

    if change == "the run is closed":
        other.handler.shutdown()
    else:
        leaver = this if change == "this node leaves" else other
        leaver.handler.leave("it is time", SOON)
    party.until("the round is over", lambda: not this.handler.round_is_current)


def test_shutdown_of_a_joiner_does_not_close_the_run_of_others(party: Party):
    member = party.guest(1, 1)
    party.meet(member)
    spare = party.guest(1, 1)
    joining = spare.joins()
    party.seen(spare)
    assert spare.handler.shutdown()
    with pytest.raises(RendezvousClosedError, match="This node has left run 'job-7'"):
        joining.result(within=SOON)
    assert party.register.closed is None


def test_shutdown_after_a_join_that_failed_does_not_close(party: Party):
    """It was in round 1, but what it knows of the run it knows no longer."""
    guests = [party.guest(2, 2, store_outage_timeout=1.0) for _ in range(2)]
    party.meet(*guests)
    guests[1].line.cut = guests[1].line.permanent = True
    with pytest.raises(RendezvousConnectionError, match="The cable is cut"):
        guests[1].handler.next_rendezvous()
    guests[1].line.cut = False
    assert guests[1].handler.shutdown()
    assert party.register.closed is None


def test_shutdown_of_a_superseded_node_does_not_close_the_round_of_others(party: Party):
    late, other = [party.guest(1, 2) for _ in range(2)]
    party.meet(late, other)
    party.lose(late)
    party.until("the survivor is told", lambda: other.handler.num_nodes_waiting() == 1)
    party.meet(other)
    late.line.cut = False
    assert late.handler.shutdown()
    assert party.register.round == 2
    assert party.register.closed is None


def test_shutdown_is_bounded_and_silent_when_the_store_is_away(party: Party):
    guest = party.guest(1, 1, close_timeout=0.3)
    party.meet(guest)
    party.store.cut()
    assert guest.handler.shutdown() is False
    assert guest.handler.end("success", "again") is False
    party.store.mend()
    assert party.register.closed is None


def test_end_without_closing_lets_the_others_go_on(party: Party):
    guests = [party.guest(1, 2) for _ in range(2)]
    party.meet(*guests)
    assert guests[0].handler.leave("its launcher was interrupted", SOON)
    party.until("the other is told", lambda: guests[1].handler.num_nodes_waiting() == 1)
    assert party.register.closed is None
    assert guests[0].event(NodeLeft).reason == "its launcher was interrupted"


# --- the end of a job -----------------------------------------------------------------------------------------


def test_a_finished_node_is_released_when_its_peer_starts_anew(party: Party):
    """Else the one waits in torch's exit barrier, and the other for the one to leave the round."""
    guests = [party.guest(1, 2) for _ in range(2)]
    party.meet(*guests)
    guests[0].handler.finish()
    party.until("it says that it is done", lambda: party.seen(guests[0]).done)
    assert guests[0].handler.released is None
    joining = guests[1].joins()
    party.until("it is released", lambda: guests[0].handler.released is not None)
    assert joining.result(within=SOON).world_size == 1
    assert guests[0].handler.shutdown()
    assert party.register.closed is None, "others have re-formed: not its run to close any more"


def test_a_finished_node_does_not_close_a_run_in_which_others_have_re_formed(party: Party):
    guests = [party.guest(2, 2, last_call_timeout=60.0) for _ in range(2)]
    party.meet(*guests)
    guests[0].handler.finish()
    party.until("it says that it is done", lambda: party.seen(guests[0]).done)
    joining = guests[1].joins()
    third = party.guest(2, 2, last_call_timeout=60.0)
    party.meet(third)
    assert joining.result(within=SOON).world_size == 2
    party.until("it is released", lambda: guests[0].handler.released is not None)
    assert guests[0].handler.shutdown()
    assert party.register.round == 2
    assert party.register.closed is None


def test_members_that_finish_although_they_were_told_to_re_form_for_a_newcomer_close_the_run(party: Party):
    guests = [party.guest(2, 3, scale_up_delay=0.1, last_call_timeout=0.1) for _ in range(2)]
    party.meet(*guests)
    newcomer = party.guest(2, 3, scale_up_delay=0.1, last_call_timeout=0.1)
    joining = newcomer.joins()
    party.until("the members are told", lambda: party.register.waiting > 0)
    for guest in guests:
        guest.handler.finish()
    # The leader takes the telling back, or, if both have finished by then, closes the run itself.
    party.until("the run can end", lambda: not party.register.waiting or party.register.closed)
    for guest in guests:
        guest.handler.end("success", "its workers have succeeded")
    assert party.register.closed.outcome == "success"
    with pytest.raises((RendezvousClosedError, RendezvousGracefulExitError)):
        joining.result(within=SOON)


def test_finished_nodes_are_released_when_all_the_others_are_lost(party: Party):
    guests = [party.guest(1, 3) for _ in range(3)]
    party.meet(*guests)
    for guest in guests[:2]:
        guest.handler.finish()
    party.until("both have said so", lambda: sum(record.done for record in party.records.values()) == 2)
    guests[2].handler.leave("crashed")
    party.until("both are released", lambda: all(guest.handler.released for guest in guests[:2]))
    assert party.register.closed.outcome == "failed"
    assert "2 of 3 members of round 1 have finished" in guests[0].handler.released


def test_the_success_of_one_member_neither_closes_the_run_nor_restarts_it(party: Party):
    first, last = guests = [party.guest(2, 2) for _ in range(2)]
    party.meet(*guests)
    assert first.handler.end("success", "its part is done")
    assert (party.register.closed, party.register.must_restart) == (None, False)
    assert last.handler.end("success", "its part is done")
    assert (party.register.closed.outcome, party.register.round) == ("success", 1)


def test_a_member_that_leaves_right_after_its_report_is_not_lost(party: Party, monkeypatch):
    monkeypatch.setattr(job_end, "LIST_DELAY", 1000.0)
    guests = [party.guest(2, 2) for _ in range(2)]
    party.meet(*guests)
    last, first = sorted(guests, key=lambda guest: guest.handler._session.lease.tenure is None)
    first.handler.finish()
    tenure = last.handler._session.lease.tenure
    party.until("the leader has the report", lambda: tenure.decision.timers.unlisted_since)
    first.handler.leave("SIGTERM", SOON)
    party.until("the leader has decided", lambda: party.register.done or party.register.must_restart)
    assert not party.register.must_restart
    assert last.handler.end("success", "its part is done")
    assert party.register.closed.outcome == "success"


def test_a_reason_that_is_not_utf_8_closes_the_run_too(party: Party):
    party.meet(guest := party.guest(1, 1))
    assert guest.handler.end("failed", "cannot read caf\udce9.bin")
    assert party.register.closed.reason.startswith("cannot read caf?.bin")


@pytest.mark.parametrize("together", [False, True])
def test_the_register_says_when_all_members_have_left(party: Party, together: bool):
    """So the next start does not wait for them when their tombstones have expired."""
    guests = [party.guest(3, 3, keep_alive_interval=100.0) for _ in range(3)]
    party.meet(*guests)
    for guest in guests * together:
        guest.handler.post_leave("SIGTERM")
    for guest in guests:
        guest.handler.leave("SIGTERM", SOON)
    assert (party.register.lost, party.register.closed) == (3, None)


def test_those_left_behind_by_the_finished_are_told_that_they_cannot_go_on(party: Party):
    guests = [party.guest(2, 2, last_call_timeout=0.2) for _ in range(2)]
    party.meet(*guests)
    guests[0].handler.finish()
    party.until("it says that it is done", lambda: party.seen(guests[0]).done)
    with pytest.raises(RendezvousClosedError, match="too few nodes can restart; 1 of 2 members"):
        guests[1].handler.next_rendezvous()


# --- after the end --------------------------------------------------------------------------------------------


def test_a_handler_that_has_left_says_so(party: Party):
    guest = party.guest(1, 1)
    party.meet(guest)
    guest.handler.shutdown()
    for call in (guest.handler.next_rendezvous, guest.handler.is_closed, guest.handler.set_closed):
        with pytest.raises(RendezvousClosedError, match="has left run 'job-7'"):
            call()
    assert guest.handler.num_nodes_waiting() == 0


def test_a_second_join_of_one_handler_takes_the_place_of_the_first(party: Party):
    """Nobody is left to wait for an answer that does not come."""
    guest, other = party.guest(2, 2), party.guest(2, 2)
    first = guest.joins()
    party.seen(guest)
    second = guest.joins()
    with pytest.raises(RendezvousError, match=r"Another next_rendezvous\(\) of this handler was called"):
        first.result(within=SOON)
    (theirs,) = party.meet(other)
    assert {second.result(within=SOON).rank, theirs.rank} == {0, 1}


def test_a_handler_that_could_not_start_its_thread_can_when_there_is_room(party: Party, monkeypatch):
    guest = party.guest(1, 1)

    def no_room(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", no_room)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="can't start new thread"):
                guest.handler.next_rendezvous()
    party.meet(guest)


def test_leaving_says_whether_the_store_was_told(party: Party):
    guests = [party.guest(1, 1) for _ in range(2)]
    party.meet(guests[0])
    assert guests[0].handler.leave("it is time")
    assert guests[0].handler.leave("again")
    party.meet(guests[1])
    guests[1].line.cut = True
    assert not guests[1].handler.leave("it is time", 0.3)
    assert "left without notifying the other nodes: the backend does not answer" in guests[1].handler.story[-1]


def test_no_thread_outlives_the_handler(party: Party):
    guest = party.guest(1, 1)
    assert party.threads() == [], "none before the first call"
    party.meet(guest)
    assert party.threads()
    guest.handler.shutdown()
    party.until("all threads are gone", lambda: not party.threads())


def test_a_dropped_handler_withdraws_its_node(party: Party):
    guest = party.guest(1, 1)
    party.meet(guest)
    party.guests.clear()
    del guest
    party.until("its record is gone", lambda: not party.records)
    assert party.register.closed is None


@pytest.mark.parametrize(("fails", "kind"), [(False, RendezvousGracefulExitError), (True, RendezvousVetoError)])
def test_a_node_that_must_stay_out_can_fail_so_that_it_is_replaced(party: Party, fails, kind):
    guest = party.guest(1, 1, fail_when_drained=fails)
    party.meet(guest)
    guest.handler.give_notice(0, "maintenance")
    with pytest.raises(kind, match=r"must stay out .*: maintenance"):
        guest.handler.next_rendezvous()


def test_a_backend_may_clean_up_after_its_node_has_left_and_may_fail_at_it(party: Party):
    guest, rosters = party.guest(1, 1), []

    def after_leaving() -> None:
        rosters.append(guest.line.roster().records)
        raise RendezvousConnectionError("The cable is cut.")

    guest.line.after_leaving = after_leaving
    party.meet(guest)
    assert guest.handler.shutdown()
    assert rosters == [()]


def test_a_member_that_returns_after_closed_ttl_finds_the_close_in_the_history(party: Party):
    closer, away = [party.guest(1, 2, options=BRISK, closed_ttl=0.1) for _ in range(2)]
    party.meet(closer, away)
    party.lose(away)
    closer.handler.set_closed("it is enough")
    closer.handler.leave("it is time")
    party.until("the register has expired", lambda: party.register is None)
    away.line.cut = False
    assert away.event(RunClosed).reason == "it is enough"
    assert party.register is None
