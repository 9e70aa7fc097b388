"""What the entry point of a backend needs to reach torchrun."""
