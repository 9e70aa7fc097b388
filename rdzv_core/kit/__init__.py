"""What a backend may use besides the top of ``rdzv_core``. All of it is public."""
