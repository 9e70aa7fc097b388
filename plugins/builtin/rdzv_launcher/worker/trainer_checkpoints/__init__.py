"""Lets Lightning and Transformers resume only from complete checkpoints. Both keep their own files.

``lightning`` and ``huggingface`` contain the callbacks. The other modules need neither a trainer nor torch:

- ``drafts`` writes and finds the files of Lightning.
- ``marks`` marks and finds the folders of Transformers.
- ``shared_folder`` contains what both need from a folder that all nodes share.
"""
