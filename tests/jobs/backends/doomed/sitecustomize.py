"""Put on the path of one launcher, this stops its node at one step of its first round: it is to be killed meanwhile.

``RDZV_TEST_DOOM`` names the step: ``host``, where rank 0 opens its store; ``connect``, where a member reaches it; or
``roles``, where torch's agents exchange their roles in it.
"""

import os
import threading
from functools import wraps
from typing import Any

from torch.distributed.elastic.agent.server.api import SimpleElasticAgent

from rdzv_engine.runtime.bootstrap import TCPBootstrap

STEPS = {
    "host": (TCPBootstrap, "host", "open its store"),
    "connect": (TCPBootstrap, "connect", "reach its store"),
    "roles": (SimpleElasticAgent, "_assign_worker_ranks", "exchange roles"),
}
OWNER, NAME, STEP = STEPS[os.environ["RDZV_TEST_DOOM"]]


@wraps(getattr(OWNER, NAME))  # the checks of torch at the start call the method below all wrappers
def never(*_: Any) -> Any:
    print(f"this node would {STEP} now", flush=True)
    threading.Event().wait()


setattr(OWNER, NAME, never)
