"""On the path of a launcher, this lets torch find each worker stuck in the kernel."""

import os

if "RANK" not in os.environ:
    from torch.distributed.elastic.agent.server import local_elastic_agent

    local_elastic_agent.read_proc_state = lambda pid: "D"
