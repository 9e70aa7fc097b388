"""Gathers the signs of the workers, and shows them to the watchers.

Begin with ``monitor``, which calls the watchers. ``sampler`` keeps the signs of one worker.
``saves`` remembers the last checkpoint of the job.
"""
