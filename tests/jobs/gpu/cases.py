"""All cases of ``make test-gpu`` and ``make test-nccl``, in the order in which they run."""

from tests.jobs.gpu import drills, faults, health, recipes, sweeps

CASES = (*faults.CASES, *sweeps.CASES, *recipes.CASES, *drills.CASES, *health.CASES)
