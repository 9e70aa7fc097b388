"""The backend for etcd's old v2 API.

* ``backend`` is the backend, with its ``get_state()`` and ``set_state()``, and ``keys`` names its keys.
* ``access`` sends each request, with retries. ``refusals`` says what the errors mean, and ``watch`` waits for changes.
* ``keyspace`` has the keys of an ``EtcdStore``.
* ``library`` sets python-etcd up, and ``answers`` limits what urllib3 reads. They hold all that we do with the inner
  parts of these two libraries.

Each write raises etcd's index. ``prevExist``, ``prevIndex`` and ``prevValue`` are conditions on a key's present state,
and ``refresh=True`` renews only the TTL of a key.
"""
