"""The launcher: all that rdzv-core does inside torchrun. See ``docs/internals/inside-torch.md``.

Begin with ``entry`` and ``building``, which make the ``handler`` that torch calls.

Each folder imports only from those below it:

================= =====================================================================================================
``supervisor``    carries out the rules: stops the workers, takes signals, counts restarts, and leaves the run
``sampling``      keeps the signs of each worker, and shows them to the watchers
``watchers``      one for each question: notices, hangs, stalls, pace, downtime, resumes; they read no clock and no file
``launch``        the arguments, variables and plugins of a launch, and ``RDZV_OVERRIDE``
``barriers``      where launchers wait for each other, in the store of rank 0
``private_torch`` what we use of torch beyond its public interface
``guard``         a process that ends or pauses the workers when the launcher is killed or suspended
``rules``         pure: the record of signs, how a launcher goes on, and its exit status
``proc``          what Linux tells about the launcher's descendants
``worker``        the part that runs in each worker, and the memory that it shares with the launcher
================= =====================================================================================================

``log`` chooses which events get a line, and sums the job up in the last one. ``run_switching`` takes a launcher to
another run if its id is taken. ``comparison`` warns if the members differ. ``custom_handler`` serves a backend with its
own protocol. ``default_hooks`` runs in each Python worker. ``log_output`` gives the log a handler.
``log_line`` keeps the message of a worker's exception in that log.

This package is private. It reaches the engine only through ``rdzv_engine.for_launcher``. The leader judges the reports
of all nodes, in ``rdzv_engine/machine``.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* A *watcher* answers one question about the workers, such as whether they hang. A *look* is one periodic check.
* torch starts the first process of a family. The *program* is the one that trains, and a wrapper script may be above
  it. Processes in the worker's session are *attached*, and the others are *daemons*.
* The worker API is ``rdzv_core.worker``. A *pause* is a time without steps that the program has announced through it.
* The *default hooks* record the uncaught exception of a script that lacks the worker API. That exception is only shown,
  unless it is a GPU fault.
* A *move* is a sign that the job gets on: a step, a collective, or the end of the program. Signs of *work* are weaker:
  CPU time, reads, writes and traffic.
* A *sample* is what our thread in a worker has last seen of its collectives and its main thread.
"""
