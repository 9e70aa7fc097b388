"""A worker's fork server imports this module at its start. That is the only way to run code in it."""

from rdzv_launcher.worker.loader_processes import enter_fork_server

enter_fork_server()
