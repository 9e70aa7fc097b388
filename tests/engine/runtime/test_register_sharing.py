"""The register that one launcher sends to another: who believes it."""

from __future__ import annotations

from base64 import b64encode

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import Message, PeerTold
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.runtime.register_sharing import RegisterSharing
from rdzv_engine.runtime.signed import SignedBackend
from tests.engine.machine.script import rules

REGISTER = Register(life="life", revision=3, write_id="w", rules=rules("1:2"), is_restart_ordered=True)


def sharing(run: str, key: str, known: Register | None = None) -> tuple[RegisterSharing, list[Message]]:
    replica, posted = Replica(Clock()), list[Message]()
    replica.own_job_register = known
    signer = SignedBackend(MemoryBackend(MemoryStore(), run), run, key) if key else None
    return RegisterSharing(replica, signer, posted.append), posted


@pytest.mark.parametrize(
    ("sender", "receiver", "is_believed"),
    [
        (("job", ""), ("job", ""), True),
        (("job", "key"), ("job", "key"), True),
        (("job", ""), ("job", "key"), False),
        (("job", "key"), ("job", ""), False),
        (("job", "other"), ("job", "key"), False),
        (("other", "key"), ("job", "key"), False),
    ],
)
def test_register_from_a_peer_is_accepted_only_with_the_same_run_and_key(
    sender: tuple[str, str], receiver: tuple[str, str], is_believed: bool
):
    packed, (taker, posted) = sharing(*sender, REGISTER)[0].pack(), sharing(*receiver)
    for _ in range(2):
        taker.take(packed)
    assert posted == [PeerTold(REGISTER)] * is_believed


@pytest.mark.parametrize("packed", [b"a", b"\xff", b64encode(b"{}"), b64encode(b"\x80\x04 a pickle")])
def test_malformed_register_from_a_peer_is_ignored(packed: bytes):
    taker, posted = sharing("job", "")
    taker.take(packed)
    assert posted == []
