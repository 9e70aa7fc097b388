"""A worker that fails once. The second computes for seconds before it opens a socket, and ends at the file ``end``."""

import os
import socket
import sys
import time
from pathlib import Path

if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(1)
while time.process_time() < 2.1:
    pass
with socket.socket():
    print("connects after 1 restart")
    while not Path(os.environ["RDZV_TEST_PROGRESS"], "end").exists():
        time.sleep(0.02)
