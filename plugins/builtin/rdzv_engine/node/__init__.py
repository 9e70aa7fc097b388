"""The protocol of one node, as generators that yield orders. It has no thread, clock or socket: see ``orders``."""
