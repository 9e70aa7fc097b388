"""What we use of torch beyond its public interface."""
