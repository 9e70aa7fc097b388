"""Private. A checkpoint of 0.1.11 or earlier may hold a pickled callback, which names this module."""

from rdzv_training.trainers.loading import Loading as Loading
