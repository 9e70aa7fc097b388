"""A rendezvous backend for the processes of one machine. Its store is an SQLite file: replace it by yours."""

import secrets
import sqlite3
from contextlib import closing, contextmanager

from rdzv_core import RendezvousBackend, RendezvousConnectionError, open_handler
from rdzv_core.endpoint import Endpoint
from rdzv_core.options import Option

LOCK_TIMEOUT = Option(
    name="lock_timeout",
    kind="duration",
    default=2.0,
    unit="s",
    above=0,
    maximum=4,
    sentence="How long a call waits while another process has the file.",
)


class MystoreBackend(RendezvousBackend):
    name = "mystore"

    def __init__(self, path, run_id, lock_timeout=LOCK_TIMEOUT.default):
        self._path, self._run_id, self._lock_timeout = path, run_id, lock_timeout

    def get_state(self):
        with self._transaction() as db:
            return self._register(db)

    def set_state(self, state, token=None):
        with self._transaction() as db:
            held = self._register(db)
            if token != (held[1] if held else None):
                return held and (*held, False)
            new = secrets.token_hex(8)  # never used before, even if the file is restored
            db.execute("INSERT OR REPLACE INTO register VALUES (?, ?, ?)", (self._run_id, state, new))
            return state, new, True

    def _register(self, db):
        return db.execute("SELECT state, token FROM register WHERE run = ?", (self._run_id,)).fetchone()

    @contextmanager
    def _transaction(self):
        maybe_applied = False
        try:
            with closing(sqlite3.connect(self._path, timeout=self._lock_timeout, isolation_level=None)) as db:
                db.execute("BEGIN IMMEDIATE")  # locks the file, so all nodes may create the table at once
                db.execute("CREATE TABLE IF NOT EXISTS register (run TEXT PRIMARY KEY, state BLOB, token TEXT)")
                yield db
                maybe_applied = True  # if COMMIT fails, nobody knows whether the data was written
                db.execute("COMMIT")
        except sqlite3.ProgrammingError:
            raise  # a mistake in this file
        except sqlite3.DatabaseError as error:
            raise RendezvousConnectionError(
                f"Cannot use the file {self._path} for run {self._run_id!r}: {error}.",
                maybe_applied=maybe_applied,
                permanent="not a database" in str(error),  # do not retry
                run_id=self._run_id,
            ) from error


def create_handler(params):
    path = params.endpoint.removeprefix("mystore://")  # the command rdzv passes the whole URL
    if not path.startswith("/"):
        raise ValueError(f"The endpoint '{params.endpoint}' must be a file path that begins with '/'.")

    def connect(options):
        backend = MystoreBackend(path, params.run_id, options["lock_timeout"])
        return backend, Endpoint(scheme="unix", path=path)

    return open_handler(params, connect, options=[LOCK_TIMEOUT])
