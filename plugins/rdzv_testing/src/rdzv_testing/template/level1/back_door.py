"""Reads and writes the store without the backend, so that the backend cannot confirm its own mistakes."""

import shutil
import sqlite3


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
        rows = self.sql("SELECT state FROM register WHERE run = ?", run_id)
        return rows[0][0] if rows else None

    def write_register(self, run_id, state):
        self.sql("INSERT OR REPLACE INTO register (run, state, token) VALUES (?, ?, 'by hand')", run_id, state)

    def wipe(self, run_id):
        self.sql("DELETE FROM register WHERE run = ?", run_id)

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
