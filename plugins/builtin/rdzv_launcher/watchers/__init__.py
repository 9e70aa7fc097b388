"""One watcher for each question about the workers. To add one, write a :class:`Watcher`, and list it here.

Begin with ``interface``. ``stalls`` judges one node by its steps, and ``hangs`` reports its collectives to the leader.

A watcher reads no clock and no file, and never sleeps. ``sampling/monitor.py`` shows it the workers' signs, and carries
out what it returns.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The *stride* is the number of steps between two calls of ``progress()``.
* A worker is *at work* until its program ends, even if it is idle.
"""

from __future__ import annotations

from rdzv_launcher.watchers.downtime import Downtime
from rdzv_launcher.watchers.hangs import Hangs
from rdzv_launcher.watchers.interface import Watcher
from rdzv_launcher.watchers.notices import Notices
from rdzv_launcher.watchers.pace import Pace
from rdzv_launcher.watchers.resumes import Resumes
from rdzv_launcher.watchers.stalls import Stalls

BUILT_IN: tuple[type[Watcher], ...] = (Notices, Hangs, Stalls, Pace, Downtime, Resumes)
