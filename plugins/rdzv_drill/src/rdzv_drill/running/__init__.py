"""Starts the command of a job, follows it, and ends all its processes."""
