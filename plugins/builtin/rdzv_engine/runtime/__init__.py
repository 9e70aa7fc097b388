"""The engine's I/O: everything that waits, or that uses a clock, a thread, a socket or a store.

Begin with ``handler``, which programs call, and ``runner``, which says what each thread does.

- ``creation`` and ``building`` make a node from its options. ``declared_interval`` adapts one to a slow store.
- ``bootstrap`` opens rank 0's store, and gives ``MASTER_ADDR``. ``reach`` checks that a member can connect to it.
- ``peers`` connects the launchers, so that they notice a kill or a power loss. ``register_sharing`` sends the register
  over these connections, and ``hint_lines`` tells members when to read it.
- ``watchers`` waits at the store, ``history`` writes the history, and ``signed`` signs values with the run key.
- ``witness`` reads the history for a spare, which must know what its job has saved.

The shared words are in ``docs/internals/glossary.md``.
"""

from rdzv_core.errors import refuse_windows

refuse_windows()
