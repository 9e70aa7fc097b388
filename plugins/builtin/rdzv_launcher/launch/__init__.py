"""What a launcher was asked to run: its arguments, its variables, its job and its plugins."""
