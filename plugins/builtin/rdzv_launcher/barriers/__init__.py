"""The places where the launchers of a round wait for each other, in the store of rank 0."""
