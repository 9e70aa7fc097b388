"""Makes the backend known to torchrun. torch loads this module during its own import, so it imports nothing."""


def get_handler() -> object:
    """Return the creator of handlers, as the group ``torchrun.handlers`` requires."""
    return create_folder_handler


def create_folder_handler(params: object) -> object:
    """Create torch's kind of handler for ``--rdzv-backend=folder``."""
    from rdzv_core.torchrun.entry import create_handler_for_torchrun

    return create_handler_for_torchrun(params, name="folder")
