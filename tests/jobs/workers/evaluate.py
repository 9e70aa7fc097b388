"""A worker that starts torchrun, with its own arguments."""

import subprocess
import sys

sys.exit(subprocess.call([sys.executable, "-m", "torch.distributed.run", *sys.argv[1:], "--no-python", "true"]))
