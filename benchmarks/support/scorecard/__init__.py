"""The model behind ``benchmarks.recovery.scorecard``. Read its modules in this order:

* ``job``: the nodes and the training of one job, on a fake clock.
* ``faults``: what can happen to a job.
* ``population``: which jobs and faults are drawn, and how often.
* ``engine_job``: a job whose rounds the real ``decide()`` forms.
* ``oracle_job``: the same job under a launcher that knows all faults.
"""
