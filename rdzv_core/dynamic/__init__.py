"""The implementation of ``DynamicRendezvousHandler``. All of it is private."""
