"""A worker that lists the names in its environment among its imports, and fails if the round has others."""

import os
import sys

NAMES = [*os.environ]
sys.exit(set(NAMES) != set(os.environ))
