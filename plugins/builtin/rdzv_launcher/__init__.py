"""The launcher: all that rdzv-core does inside torchrun. See ``docs/internals/inside-torch.md``.

``entry`` and ``building`` make the ``handler`` that torch calls. Each folder imports only from those below it:

================= =====================================================================================================
``supervisor``    carries out the rules: stops the workers, takes signals, counts restarts, and leaves the run
``sampling``      keeps the signs of each worker, and shows them to the watchers
``watchers``      one for each question: notices, hangs, stalls, pace, downtime, resumes; they read no clock and no file
``launch``        the arguments, variables and plugins of a launch, and ``RDZV_OVERRIDE``
``barriers``      where launchers wait for each other, in the store of rank 0
``private_torch`` what we use of torch beyond its public interface
``rules``         pure: the record of signs, how a launcher goes on, and its exit status
``proc``          what Linux tells about the launcher's descendants
``worker``        the part that runs in each worker, and the memory that it shares with the launcher
================= =====================================================================================================

``log`` chooses which events get a line, and sums the job up in the last one. ``run_switching`` takes a launcher to
another run if its id is taken. ``comparison`` warns if the members differ. ``custom_handler`` serves a backend with its
own protocol.

A *sign* is a fact that shows whether a worker makes progress, such as its step. A *notice* is the warning that workers
get before a planned restart or a preemption, so that they can save.

This package is private. It reaches the engine only through ``rdzv_engine.for_launcher``. The leader judges the reports
of all nodes, in ``rdzv_engine/machine``.
"""
