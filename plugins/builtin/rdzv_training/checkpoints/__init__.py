"""Keeps the checkpoints of a plain training loop, whatever their files contain. ``plain`` builds on this.

Begin with ``saver``. ``docs/internals/checkpoints.md`` has the stored format, and says why each step is safe.

- ``saver`` decides when to save, and leads all ranks through a save.
- ``checks`` rejects wrong arguments, and ``background`` is its thread.
- ``ranks`` lets the ranks agree.
- ``keeper`` is rank 0's work: it finds the newest checkpoint, starts the next, and cleans up.
- ``storage`` says what ``folder`` and ``bucket`` both do.
- ``deleting`` decides what is obsolete, and deletes it.
- ``syncing`` moves files from a cache to the disk.
- ``layout`` knows the names in the folder, and whether a checkpoint is complete.
- With a URL, ``dcp_readers`` fetches a rank's share, and ``local_files`` refuses a model that would stay on one host.
- ``saved_work`` refuses a restart that finds none of its job's saves. The trainers' callbacks use it too.
"""
