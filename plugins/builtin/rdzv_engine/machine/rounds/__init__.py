"""When a round forms, when it restarts, and how the last one ends. Begin with ``new_round``."""
