"""Makes the ``Trainer`` of Transformers resume exactly.

``weights`` loads the weights that the trainer would skip, with the rules that ``conversions`` applies.
``adapters`` saves what is trained beside an adapter, and ``precision`` keeps the types of the optimizer's state.
``batches`` keeps the global batch at another world size. ``entry`` lists what the callback adds to a checkpoint.
``stops`` keeps the patience and the end of a training, and ``fetches`` the random numbers that a dataset draws.
``orders`` keeps the order that a sampler has drawn for an epoch.
Only ``internals`` knows private names of Transformers and torch.
"""
