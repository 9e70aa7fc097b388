"""What all parts of a session use: its orders, its settings, and what it knows. Begin with ``orders``.

- ``orders`` is what a session asks of its runner, and the messages that it gets back.
- ``replica`` keeps the register, ``node_lists`` reads the roster and the pages, and ``stage`` says where the node is.
- ``settings``, ``clock`` and ``random_ids`` are the session's other inputs.
- ``reporter`` sends the events, and ``trace`` keeps the last steps for the report of an internal error.
"""
