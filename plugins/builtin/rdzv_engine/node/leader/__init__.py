"""What a node does only while it leads, and the lease that lets it lead. Begin with ``leading``."""
