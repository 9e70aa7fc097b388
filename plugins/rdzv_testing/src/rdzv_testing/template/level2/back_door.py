"""Reads and writes the store without the backend, so that the backend cannot confirm its own mistakes."""

import shutil
import sqlite3

import msgspec


class BackDoor:
    def __init__(self, folder):
        self.folder = folder
        self.file = folder / "rdzv.db"
        self.lock = None

    def sql(self, statement, *values):
        db = sqlite3.connect(self.file)
        with db:
            rows = db.execute(statement, values).fetchall()
        db.close()
        return rows

    # --- each back door has these three

    def read_register(self, run_id):
        rows = self.sql("SELECT value FROM store WHERE run = ? AND key = 'run.register'", run_id)
        return msgspec.msgpack.decode(rows[0][0])["state"] if rows else None

    def write_register(self, run_id, state):
        value = msgspec.msgpack.encode({"state": state, "token": "by hand", "ttl": 900})
        self.sql("REPLACE INTO store (run, key, value, expires) VALUES (?, 'run.register', ?, 1e99)", run_id, value)

    def wipe(self, run_id):
        self.sql("DELETE FROM store WHERE run = ?", run_id)

    # --- optional: the test class declares them in `powers`

    def snapshot(self):
        shutil.copy(self.file, self.folder / "copy")

    def roll_back(self):
        shutil.copy(self.folder / "copy", self.file)

    def cut(self):
        """Make the store unreachable."""
        self.folder.rename(self.folder.with_name("away"))

    def silence(self):
        """Leave all calls without an answer."""
        self.lock = sqlite3.connect(self.file)
        self.lock.execute("BEGIN EXCLUSIVE")

    def mend(self):
        """Undo silence() or cut()."""
        if self.lock:
            self.lock.close()
        else:
            self.folder.with_name("away").rename(self.folder)
