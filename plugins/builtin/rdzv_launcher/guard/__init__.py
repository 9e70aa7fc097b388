"""The *guard*: a small process beside the workers of a round, which acts when their launcher cannot.

It kills the workers when the launcher has died, and pauses them while the launcher is suspended. Otherwise they would
train beside the round that replaces them.

- ``handle`` starts and dismisses that process. It runs in the launcher.
- ``program`` is what the process runs. It imports only ``proc`` and Python's own modules.
- ``running_save`` tells when the workers can be stopped without cutting a save off.
"""
