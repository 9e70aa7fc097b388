"""What a launcher was asked to run: its arguments, its variables, its job and its plugins.

Begin with ``preparation``, which runs before the first join.

- ``arguments`` checks the run id and the endpoint, and ``environment`` sets the workers' variables.
- ``dropped_options`` warns if a second ``--rdzv-conf`` has replaced the first.
- ``override`` reads ``RDZV_OVERRIDE``, and ``override_ids`` chooses the run id under it.
- ``job_identity`` gathers the evidence of which job this is, and ``dates`` finds the dates in its arguments.
- ``ignored`` and ``advice`` speak to a job that stays on torch's own backend.
- ``torch_secrets`` masks passwords and keys in torch's own texts.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The master is the host of ``--master-addr``, or of ``--rdzv-endpoint`` if the command has that.
* A *protection* is an option or a variable that asks for something that torch does not do for a job of one node, such
  as a timeout for hangs.
* A job has its *own store* if it hosts the rendezvous at the master, as it would with torch. Other jobs share a store,
  and only their run ids keep them apart.
"""
