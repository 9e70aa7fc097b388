"""The rules for a folder of checkpoints, whoever writes them.

- ``claim`` keeps a second job out of the folder.
- ``mounts`` has the rules for a mounted bucket.
- ``home_folder`` gives ``~`` its meaning.
- ``lookups`` looks for files, and never takes an error for a missing file.
"""
