"""``FOLDER KILL SCRIPT [ARGUMENT...]`` runs a trainer's script in that folder, and prints how it has ended, as JSON.

``KILL`` is ``never``, the number of steps that this start may take, or ``mark``: just before Transformers' first mark.
"""

import json
import os
import runpy
import sys

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

folder, kill, *sys.argv = sys.argv[1:]
result = {"step_count": 0}


def note_step(optimizer, *_):
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    result["weights"] = torch.nn.utils.parameters_to_vector(parameters).tolist()
    result["step_count"] += 1
    if kill == str(result["step_count"]):
        os._exit(0)


def die_before_mark(event, arguments):
    if event == "open" and str(arguments[0]).endswith("/whole"):
        os._exit(0)


register_optimizer_step_post_hook(note_step)
if kill == "mark":
    sys.addaudithook(die_before_mark)

os.chdir(folder)
runpy.run_path(sys.argv[0], run_name="__main__")
print(f"\nresult: {json.dumps(result)}")
