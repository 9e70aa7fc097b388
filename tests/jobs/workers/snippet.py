"""Runs its argument as a program, after the usual first line of progress."""

import sys

from progress import Progress

exec(sys.argv[1], {"life": Progress().life})
