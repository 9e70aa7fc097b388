"""What the history of a run holds, and how its entries add up. ``runtime/history.py`` writes it."""
