"""A rendezvous backend for the processes of one machine. Its store is an SQLite file: replace it by yours.

It only stores values that expire, and ``KeyValueBackend`` builds the rest on them.
"""

import sqlite3
import time
from contextlib import closing, contextmanager

from rdzv_core import KeyValueBackend, RendezvousConnectionError, open_handler
from rdzv_core.endpoint import Endpoint
from rdzv_core.kit.key_value import HISTORY, NODES, REGISTER
from rdzv_core.options import Option

LOCK_TIMEOUT = Option(
    name="lock_timeout",
    kind="duration",
    default=1.0,
    unit="s",
    above=0,
    maximum=1,
    sentence="How long a call waits while another process has the file.",
)

TABLE = """CREATE TABLE IF NOT EXISTS store (
    version INTEGER PRIMARY KEY AUTOINCREMENT, run TEXT, key TEXT, value BLOB, expires REAL, UNIQUE (run, key)
)"""
"""Each row expires at a time of ``time.monotonic``, which all processes of a machine share."""

PAUSE = 0.05
"""Seconds between two reads while a call waits for a change."""

ABSENT = (None, 0)
"""The value and the version of a key that does not exist."""


class MystoreBackend(KeyValueBackend):
    name = "mystore"

    def __init__(self, path, run_id, lock_timeout=LOCK_TIMEOUT.default):
        super().__init__(run_id)
        self._path = path
        self._lock_timeout = lock_timeout
        self._closed = False

    def read_value(self, key):
        """Return a value and its version."""
        with self._transaction() as db:
            return self._find(db, key).get(key, ABSENT)

    def write_value(self, key, value, ttl, version):
        """Write if the key still has this version. Return the new version, or None if another node wrote first."""
        with self._transaction() as db:
            _, stored_version = self._find(db, key).get(key, ABSENT)
            if stored_version != version:
                return None

            row = self.run_id, key, value, time.monotonic() + ttl
            cursor = db.execute("REPLACE INTO store (run, key, value, expires) VALUES (?, ?, ?, ?)", row)
            return cursor.lastrowid  # the column `version`

    def watch_values(self, prefix, is_news, timeout):
        """Return all values below `prefix`, as soon as `is_news` accepts them or the time is over."""
        deadline = time.monotonic() + timeout
        while True:  # if your store can wake a client, use that instead
            with self._transaction() as db:
                found = self._find(db, f"{prefix}*")

            time_left = deadline - time.monotonic()
            if is_news(found) or time_left <= 0 or self._closed:
                return found
            time.sleep(min(PAUSE, time_left))

    def delete_values(self):
        with self._transaction() as db:
            db.execute("DELETE FROM store WHERE run = ?", (self.run_id,))

    def runs(self):
        """Return the ids of the runs that have a register or a node, for `rdzv list`. Optional."""
        return tuple(sorted(self._runs_with(REGISTER) | self._runs_with(f"{NODES}*")))

    def remembered_runs(self):
        """Return the ids of the runs that have a history, for `rdzv list --all`. Optional."""
        return tuple(sorted(self._runs_with(HISTORY)))

    def close(self):
        self._closed = True  # ends the calls that wait

    def _runs_with(self, pattern):
        with self._transaction() as db:
            return {run for (run,) in db.execute("SELECT run FROM store WHERE key GLOB ?", (pattern,))}

    def _find(self, db, pattern):
        rows = db.execute("SELECT key, value, version FROM store WHERE run = ? AND key GLOB ?", (self.run_id, pattern))
        return {key: (value, version) for key, value, version in rows}

    @contextmanager
    def _transaction(self):
        """Make the statements of one call atomic, and turn the errors of SQLite into ours."""
        maybe_applied = False
        try:
            with closing(sqlite3.connect(self._path, timeout=self._lock_timeout, isolation_level=None)) as db:
                db.execute("BEGIN IMMEDIATE")  # locks the file, so all nodes may create the table at once
                db.execute(TABLE)
                db.execute("DELETE FROM store WHERE expires <= ?", (time.monotonic(),))
                yield db
                maybe_applied = True  # if COMMIT fails, nobody knows whether the data was written
                db.execute("COMMIT")
        except sqlite3.ProgrammingError:
            raise  # a mistake in this file
        except sqlite3.DatabaseError as error:
            raise RendezvousConnectionError(
                f"Cannot use the file {self._path} for run {self.run_id!r}: {error}.",
                maybe_applied=maybe_applied,
                permanent="not a database" in str(error),  # do not retry
                run_id=self.run_id,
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
