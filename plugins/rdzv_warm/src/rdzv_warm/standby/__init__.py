"""What runs in a standby. It imports only the standard library.

A standby has the worker's own command line, so Python sets ``__main__``, ``sys.argv`` and ``sys.path`` as ever. Before
that, ``site/sitecustomize.py`` installs the *guards*. They let imports run, and call ``Standby.wait()`` before the
first thing that must happen in a round. When that call returns, the guards are gone, and the process is the worker.

- ``guards`` and ``environ_guard`` catch what the program does, and ``frames`` finds out who does it.
- The rules: ``leading`` for the script, ``calls`` for the user's modules, and ``effects`` for files and processes.
- ``ownership`` tells the user's modules from libraries, and ``references`` finds all names of a guarded function.
- ``environment`` stands in for the round's variables, and ``listings`` reads code that goes through them.
- ``sources`` notices changed files, ``priority`` lets the workers go first, and ``compiler`` imports ``torch._dynamo``.
- ``waiting`` talks to the launcher, and turns the process into the worker.
"""
