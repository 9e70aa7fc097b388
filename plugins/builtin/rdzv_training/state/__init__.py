"""What an exact resume needs of torch, whichever loop trains. No module here knows a trainer.

- ``generators`` reads and sets the random generators.
- ``loaders`` starts a data loader in the middle of an epoch.
- ``buckets`` makes DDP round its sums as before.
- ``optimizers`` keeps the precision of an optimizer's state.
- ``safe_loading`` lets torch load a script's own objects while ``weights_only`` stays on.
"""
