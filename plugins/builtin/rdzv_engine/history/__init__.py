"""What the history of a run holds, and how its entries add up. ``runtime/history.py`` writes it.

Begin with ``entries``. ``job_totals`` adds them up, and ``summary`` turns the totals into a sentence.
``saves`` stores and finds the last checkpoint, and ``hosts`` finds the host of a node id.
"""
