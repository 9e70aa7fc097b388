"""A node stays in its run while its program holds it, and leaves nothing behind afterwards."""

from __future__ import annotations

import gc
import threading

import psutil
import pytest
from rdzv_testing.suite import eventually

from tests.library.runs import SOON, Run, meet, start_joins

pytestmark = pytest.mark.needs_torch


@pytest.mark.parametrize("held", ["handler", "result", "store"])
def test_a_node_stays_while_its_program_holds_a_part_of_it(run: Run, backend: str, held: str):
    (other,) = run.handlers(1, 2, 2)
    handler = run.unheld_handler(2, 2)
    _, result = meet([other, handler])
    handler.last_result = result  # as a subclass might: that must not keep the node for ever
    finalizer = handler._lifetime._finalizer

    kept = {"handler": handler, "result": result, "store": result.store}[held]
    del handler, result
    gc.collect()

    is_never_freed = (backend, held) == ("etcd", "store")  # an EtcdStore
    if not is_never_freed:
        assert finalizer.alive
        assert other.num_nodes_waiting() == 0
        del kept

    def is_let_go() -> bool:
        gc.collect()
        return not finalizer.alive

    eventually("nothing holds the node", is_let_go, within=SOON, every=0.1)

    # Collect no more. On a busy machine, each collection holds the GIL for seconds, which starves both nodes.
    eventually("the other member sees that it has left", other.num_nodes_waiting, within=SOON, every=0.1)


def test_a_new_handler_takes_the_place_of_one_that_only_its_result_holds(run: Run):
    """A notebook runs its cell again."""
    handler = run.unheld_handler(1, 1)
    old_result = handler.next_rendezvous()

    (handler,) = run.handlers(1, 1, 1)
    (new_result,) = meet([handler])

    assert old_result.world_size == new_result.world_size == 1


@pytest.mark.parametrize("backend", ["redis"])
@pytest.mark.parametrize("kept_because", ["its handler is held", "it is in another run"])
def test_a_new_handler_leaves_other_nodes_of_its_process_alone(run: Run, kept_because: str):
    handler = run.unheld_handler(1, 1)
    _result = handler.next_rendezvous()
    runner = handler._runner
    if kept_because == "its handler is held":
        (new_handler,) = run.handlers(1, 1, 1)
    else:
        (new_handler,) = run.handlers(1, 1, 1, run_id="another")
        del handler

    start_joins([new_handler])
    eventually("the new node is in the store", lambda: new_handler._session.presence.is_announced, within=SOON)

    assert runner.session.leave_request is None


@pytest.mark.parametrize("backend", ["c10d"])
def test_a_hosted_store_stays_until_the_last_run_of_its_process_has_left(run: Run):
    def leave(handler) -> None:
        earlier_threads = set(threading.enumerate())
        handler.shutdown()
        for thread in set(threading.enumerate()) - earlier_threads:
            if thread.name == "rdzv-c10d-host":  # it stops the store
                thread.join(SOON)

    from torch.distributed import DistError, TCPStore

    first, second = (run.handlers(1, 1, 1, run_id=run_id)[0] for run_id in ("first", "second"))
    meet([first])
    meet([second])
    host, port = run.arguments(1, 1)["endpoint"].split(":")
    client = TCPStore(host, int(port))

    leave(first)
    assert client.num_keys() > 0

    leave(second)
    with pytest.raises(DistError):
        client.num_keys()


@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("ending", ["shut down", "dropped"])
def test_200_handlers_leave_no_thread_and_no_descriptor(run: Run, backend: str, ending: str):
    def use_two_handlers(number: int) -> None:
        handlers = [run.unheld_handler(2, 2, run_id=f"{backend}, {ending}, {number}") for _ in range(2)]
        meet(handlers)
        if ending == "shut down":
            for handler in handlers:
                handler.shutdown()

    use_two_handlers(0)  # starts what all handlers of a process share
    process = psutil.Process()
    threads = process.num_threads()
    descriptors = process.num_fds()

    for number in range(1, 101):
        use_two_handlers(number)

    def is_all_freed() -> bool:
        gc.collect()
        return process.num_threads() <= threads and process.num_fds() <= descriptors

    eventually("all threads and descriptors are gone", is_all_freed, within=60, every=1)
