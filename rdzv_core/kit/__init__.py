"""What backends use besides the top of ``rdzv_core``.

``docs/extending/reference/kit.md`` lists the public parts. The other modules serve our own plugins.
"""
