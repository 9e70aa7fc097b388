"""What we use of torch beyond its public interface.

Begin with ``assumptions``, which lists and checks each use. ``agent`` finds torch's agent and torchrun's arguments.
``process_context`` and ``function_workers`` reach into torch's object for the workers' processes.
``torch_errors`` and ``exits`` decide how an error ends torchrun.
"""
