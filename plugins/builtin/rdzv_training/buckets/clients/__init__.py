"""Sets up the client of each cloud, so that all three behave alike. What the user has configured in fsspec comes first.

- ``s3``, ``google`` and ``azure`` each have a function ``open_client``. Import only the one that a URL needs.
- ``stalls`` ends a request that no longer moves, so that the client retries it.
- ``errors`` translates their errors.
- ``jitter`` keeps the clients from drawing the script's random numbers.
- ``limits`` has the size and the number of the parts that travel at once.
"""
