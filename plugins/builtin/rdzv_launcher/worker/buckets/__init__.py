"""Moves files between a host and a bucket. ``checkpoints/bucket.py`` keeps checkpoints with these modules.

- ``objects`` is a path in a bucket. No other module calls fsspec.
- ``transfers`` uploads, downloads and copies many objects at once, and logs that.
- ``scratch`` has the local folders that the files pass through.
- ``claims`` keeps a second job away from a URL.
"""
