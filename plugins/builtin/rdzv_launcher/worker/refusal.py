"""The error with which a worker ends its job."""


class TrainingRefused(RuntimeError):
    """Raise this if no restart can help, and no host is to blame. The job then fails at once.

    One rank is enough. Let the message give the cause, and a remedy of one line.
    """
