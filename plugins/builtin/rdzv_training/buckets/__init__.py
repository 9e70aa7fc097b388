"""Moves files between a host and a bucket. ``checkpoints/bucket.py`` keeps checkpoints with these modules.

- ``clients`` sets up the client of each cloud.
- ``objects`` is a path in a bucket. No other module sends a request.
- ``transfers`` uploads, downloads, copies and deletes many objects at once, and logs that.
- ``claims`` keeps a second job away from a URL.

The files pass through local folders. The launcher cleans these up, so they are in ``rdzv_launcher/worker/scratch.py``.
"""
