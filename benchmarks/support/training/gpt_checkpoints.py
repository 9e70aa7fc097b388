"""Trains the GPT, and saves a dict of objects with ``Checkpoints``."""

from gpt import Training, parse

from rdzv_core.worker.checkpoints import Checkpoints

given = parse()
training = Training(given)

checkpoints = Checkpoints(given.folder, {"model": training.model, "optimizer": training.optimizer}, every=given.every)
for step in checkpoints.steps(1, given.steps + 1):
    training.run_step(step)
