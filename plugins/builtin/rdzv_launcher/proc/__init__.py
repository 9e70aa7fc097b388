"""What Linux tells about the processes of the workers."""
