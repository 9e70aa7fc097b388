"""Small jobs that stand still: hangs as people report them, and healthy pauses. None uses rdzv-core.

Each kind is a generator. It prepares itself and yields; then the job takes some steps, and the rest of the generator
stands still. After a restart, the program ends at once.
"""

from benchmarks.support.standstills import hangs, pauses  # noqa: F401 - each adds its kinds to the list
