"""The worker of a recorded job. It fails at the file ``fail-HOST``, and succeeds at the file ``end``."""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

folder, host = Path(sys.argv[1]), os.environ["RECORDED_HOST"]
life = len(list(folder.glob(f"began-{host}-*")))
step = 10 * len(list(folder.glob("began-*"))) + 1

with suppress(ImportError):  # the first releases take no steps, or lack the class
    from rdzv_core.worker import progress

    progress(step)

    from rdzv_core.worker.checkpoints import Checkpoints

    if os.environ["RANK"] == "0":
        os.environ["WORLD_SIZE"] = "1"  # it saves alone, because there is no process group
        checkpoints = Checkpoints(folder / "checkpoints", lambda path: (path / "model").touch(), every=None)
        checkpoints.save(step)

(folder / f"began-{host}-{life}").touch()
while not (folder / "end").exists():
    if life == 0 and (folder / f"fail-{host}").exists():
        raise KeyError("loss")
    time.sleep(0.2)
