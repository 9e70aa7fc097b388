"""One watcher for each question about running workers."""
