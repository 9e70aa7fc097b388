"""An earlier name of :mod:`rdzv_redis.target`, for programs that make the ``target`` of a backend themselves."""

from .target import Server, Target, target_of, target_with

__all__ = ["Server", "Target", "target_of", "target_with"]
