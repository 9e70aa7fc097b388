"""These limits bound the memory of a transfer."""

PARALLEL_REQUESTS = 8
PART_BYTES = 16 * 2**20
"""A large object travels in parts of at most this size."""
