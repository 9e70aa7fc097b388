"""Carries out what ``rules`` decides: it stops the workers, and takes the launcher's signals."""
