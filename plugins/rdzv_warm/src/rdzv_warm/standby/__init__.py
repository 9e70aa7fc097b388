"""What runs in a standby. It imports only the standard library.

A standby has the worker's own command line, so Python sets ``__main__``, ``sys.argv`` and ``sys.path`` as ever. Before
that, ``site/sitecustomize.py`` installs the *guards*. They let imports run, and call ``Standby.wait()`` before the
first thing that must happen in a round. When that call returns, the guards are gone, and the process is the worker.
"""
