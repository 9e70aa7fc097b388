"""The decisions of the rendezvous, as pure functions: no clock, threads, logs, randomness or I/O."""
