"""What the command may use of the launcher."""

from rdzv_launcher.private_torch import assumptions

__all__ = ["assumptions"]
