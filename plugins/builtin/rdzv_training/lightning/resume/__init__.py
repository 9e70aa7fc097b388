"""Makes a resumed training of Lightning go on as the interrupted one would have. Decision 0065 has the design.

Begin with ``repairs``, which ties the other modules to Lightning's loop:

- ``saves`` lets a save wait until the step, its validation and the end of its epoch are over.
- ``entry`` is what a checkpoint stores, and tells where in the loop it was saved.
- ``positions`` keeps each rank's place in the data, and its random generators. ``loaders`` sorts loaders by kind.
- ``own_orders`` lets a sampler of the script's own go on. ``shares`` keeps the share of an epoch with more ranks.
- ``loader_states`` stores what a loader knows of its own place.
- ``stops`` keeps an early stop, and ``finetuning`` the layers that a callback has unfrozen.
- ``averages`` resumes the callbacks that average the weights.
- ``packages`` chooses between Lightning's two packages.
- ``private`` is the only module that uses Lightning's private names.
"""
