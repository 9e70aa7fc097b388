"""What all parts of a session use: its orders, its settings, and what it knows. Begin with ``orders``."""
