"""How a launcher goes on, and with which status it exits. These are pure functions."""
