"""The trainer of Transformers with our callback."""

import task
import torch
from torch.nn.functional import cross_entropy
from transformers import Trainer, TrainingArguments


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = task.Net()

    def forward(self, x, labels, **_):  # as with language models, the trainer then counts the labels of all ranks
        logits = self.net(x)
        return {"loss": cross_entropy(logits, labels), "logits": logits}

    def state_dict(self, *args, **kwargs):
        task.at("saving")
        return super().state_dict(*args, **kwargs)


def accuracy(prediction):
    task.at("evaluated")
    return {"accuracy": (prediction.predictions.argmax(-1) == prediction.label_ids).mean()}


if __name__ == "__main__":
    arguments = TrainingArguments(
        str(task.FOLDER),
        use_cpu=True,
        num_train_epochs=task.EPOCHS,
        per_device_train_batch_size=task.BATCH,
        per_device_eval_batch_size=task.BATCH,
        dataloader_num_workers=1,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=5,
        disable_tqdm=True,
        report_to=[],
    )
    trainer = Trainer(
        Classifier(),
        arguments,
        train_dataset=task.Samples(),
        eval_dataset=task.Samples(2),
        compute_metrics=accuracy,
    )
    if task.CALLS:
        from rdzv_core.worker.huggingface import RendezvousCallback

        trainer.add_callback(RendezvousCallback(pause=task.PAUSE))
    complete = task.FOLDER.glob("checkpoint-*/trainer_state.json")
    newest = max(complete, key=lambda path: path.stat().st_mtime, default=None)
    trainer.train(resume_from_checkpoint=newest and str(newest.parent))
