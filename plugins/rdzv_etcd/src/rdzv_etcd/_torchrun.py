"""The plugin for torchrun's registry. torch loads it while torch itself is being imported, so it imports nothing."""


def get_v3_handler():  # type: ignore[no-untyped-def]
    """Return the function that creates handlers, as the entry point group ``torchrun.handlers`` requires."""
    return create_v3_handler


def get_v2_handler():  # type: ignore[no-untyped-def]
    """Return the function that creates handlers, as the entry point group ``torchrun.handlers`` requires."""
    return create_v2_handler


def create_v3_handler(params):  # type: ignore[no-untyped-def]
    """Create torch's kind of handler for ``--rdzv-backend=etcd-v3``."""
    from rdzv_core.torchrun.entry import create_handler_for_torchrun

    return create_handler_for_torchrun(params, name="etcd-v3")


def create_v2_handler(params):  # type: ignore[no-untyped-def]
    """Create torch's kind of handler for ``--rdzv-backend=rdzv-etcd-v2``; torch keeps ``etcd-v2`` for itself."""
    from rdzv_core.torchrun.entry import create_handler_for_torchrun

    return create_handler_for_torchrun(params, name="rdzv-etcd-v2", backend="etcd-v2")
