"""Gathers the signs of the workers, and shows them to the watchers."""
