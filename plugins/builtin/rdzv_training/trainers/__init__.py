"""What the callbacks of all trainers share. No module here imports a trainer.

For ``RendezvousCallback``:

- ``training`` reports the steps to the launcher, and lets the workers agree on a notice.
- ``loading`` times the wait for a batch.
- ``exchange`` brings the random generators of all ranks to rank 0, through the store that ``default_store`` finds.
- ``resuming`` warns if a resume changes the global batch or the position in the data.

For ``AtomicCheckpoints`` and ``latest_checkpoint()``:

- ``file_formats`` reads whether a file is whole.
- ``shared_folder`` contains what a trainer needs from a folder that all nodes share.
- ``starts`` checks that a training does not start over, and that a restart will find its saves.
"""
