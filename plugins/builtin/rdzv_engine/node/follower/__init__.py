"""What each node does to join a round, to stay in it, and to leave. Begin with ``following``."""
