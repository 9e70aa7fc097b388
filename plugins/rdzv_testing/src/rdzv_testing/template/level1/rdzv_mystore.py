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
    write_seconds = 0.005  # the time of one write; for a store that allows one write a second, 1

    def __init__(self, path, run_id, lock_timeout=LOCK_TIMEOUT.default):
        self._path = path
        self._run_id = run_id
        self._lock_timeout = lock_timeout

    def get_state(self):
        """Return the register's bytes and token, or None if it is empty."""
        with self._transaction() as db:
            return self._read_register(db)

    def set_state(self, state, token=None):
        """Write if the register's token is still `token`. Return its bytes, its token, and whether this call wrote."""
        with self._transaction() as db:
            stored_state, stored_token = self._read_register(db) or (None, None)
            if token != stored_token:
                if stored_token is None:  # the caller has seen a register that is lost by now
                    return None
                return stored_state, stored_token, False  # another node wrote first

            new_token = secrets.token_hex(8)  # never used before, even if the file is restored
            db.execute("INSERT OR REPLACE INTO register VALUES (?, ?, ?)", (self._run_id, state, new_token))
            return state, new_token, True

    def _read_register(self, db):
        return db.execute("SELECT state, token FROM register WHERE run = ?", (self._run_id,)).fetchone()

    @contextmanager
    def _transaction(self):
        """Make the statements of one call atomic, and turn the errors of SQLite into ours."""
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
    """Return the handler for a launcher. The entry point in pyproject.toml names this function."""
    path = params.endpoint.removeprefix("mystore://")  # the command rdzv passes the whole URL
    if not path.startswith("/"):
        raise ValueError(f"The endpoint '{params.endpoint}' must be a file path that begins with '/'.")

    def connect(options):
        backend = MystoreBackend(path, params.run_id, options["lock_timeout"])
        return backend, Endpoint(scheme="unix", path=path)

    return open_handler(params, connect, options=[LOCK_TIMEOUT])
