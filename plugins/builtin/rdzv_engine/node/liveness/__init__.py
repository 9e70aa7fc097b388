"""Who is alive: this node's record, its contact with the store, and the deaths of others."""
