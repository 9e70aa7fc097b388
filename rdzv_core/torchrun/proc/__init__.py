"""What Linux tells about the processes of the workers. Only this part reads ``/proc``."""
