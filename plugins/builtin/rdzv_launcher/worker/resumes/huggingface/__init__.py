"""Makes the ``Trainer`` of Transformers resume exactly.

``weights`` loads the weights that the trainer would skip, with the rules that ``conversions`` applies.
``stops`` keeps the patience and the end of a training, and ``fetches`` the random numbers that a dataset draws.
``orders`` keeps the order that a sampler has drawn for an epoch.
Only ``internals`` knows private names of Transformers and torch.
"""
