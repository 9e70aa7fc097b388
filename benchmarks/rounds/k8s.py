"""The backend k8s on a real API server: what a round costs beside Redis, and how soon a job trains without a pod.

    python -m benchmarks.rounds.k8s [--nodes 64] [--repeat 5] [--json]

It needs the Kubernetes programs that `make test-all` installs. Rounds are of handlers in one process; the two stores
take turns. They run twice: whole, with the connections to rank 0's TCPStore and launcher, and without these, which
leaves only what differs between the backends. As in beside_torch.py, nobody waits for DNS.

The job is examples/kubernetes/job.yaml, whose pods run as processes. Their workers are forks, so the time to import
torch is not included. All figures are medians.

The floor is the least that any rendezvous asks of the server: each node writes one small Lease, and one more write
reaches all by their watches. One thread sends prepared bytes on open connections, and parses no answer.
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median

from rdzv_redis import RedisRendezvousBackend, RedisServer
from rdzv_testing.conformance import eventually

from benchmarks.rounds.beside_torch import leave_the_network
from benchmarks.rounds.handlers import NoStores, meet
from plugins.rdzv_k8s.tests.cluster import Namespace, control_plane
from plugins.rdzv_k8s.tests.kubelet import Kubelet
from rdzv_core import DynamicRendezvousHandler
from rdzv_core.backend import CoordinationBackend
from tests.jobs.fork_server import ForkServer

Samples = Iterator[tuple[str, float]]


@contextmanager
def bare_clients(namespace: Namespace, tokens: list[str]) -> Iterator[Callable[[], float]]:
    """Yield a function that measures the floor, in seconds."""
    server, names = namespace.server, [f"bare-{n}" for n in range(len(tokens))]

    def request(method: str, path: str, token: str, body: str = "") -> bytes:
        return (
            f"{method} {namespace.leases}{path} HTTP/1.1\r\nHost: {server.endpoint}\r\n"
            f"Authorization: Bearer {token}\r\n"
            f"Content-Type: application/json-patch+json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        ).encode()

    def connect() -> socket.socket:
        plain = socket.create_connection((server.host, server.port), timeout=60)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return stack.enter_context(server.trust.wrap_socket(plain, server_hostname=server.host))

    def receive(connections: list[socket.socket], word: str) -> None:
        for connection in connections:
            received = b""
            while word.encode() not in received:
                if not (more := connection.recv(65536)):
                    raise ConnectionError(received)
                received += more

    def floor() -> float:
        word = str(time.time_ns())
        patch = json.dumps([{"op": "add", "path": "/spec/holderIdentity", "value": word}])
        writes = [request("PATCH", f"/{name}", token, patch) for name, token in zip(names, tokens, strict=True)]
        began = time.perf_counter()
        for writer, write in zip(writers, writes, strict=True):
            writer.sendall(write)
        receive(writers, word)
        writers[0].sendall(request("PATCH", "/bare-run", tokens[0], patch))
        receive([writers[0], *watches], word)
        return time.perf_counter() - began

    for name in (*names, "bare-run"):
        namespace.ask("POST", namespace.leases, {"metadata": {"name": name}})
    with ExitStack() as stack:
        writers, watches = [connect() for _ in tokens], [connect() for _ in tokens]
        for watch, token in zip(watches, tokens, strict=True):
            watch.sendall(request("GET", "?watch=1&resourceVersion=0&fieldSelector=metadata.name%3Dbare-run", token))
        receive(watches, "bare-run")
        yield floor


def rounds(namespace: Namespace, nodes: int, repeat: int, stores: NoStores | None) -> Samples:
    """Rounds on both backends, and the floor."""
    kind = "without rank 0's store" if stores else "whole"

    def handler(backend: CoordinationBackend) -> DynamicRendezvousHandler:
        options = {"lock_files": False, "keep_alive_interval": 3600}  # no keep-alive falls into a round
        return DynamicRendezvousHandler.from_backend(
            "run", None, backend, nodes, nodes, "127.0.0.1", stores=stores, options=options
        )

    def rested(seconds: float) -> float:
        time.sleep(0.3)  # what follows a round, such as its history, must not slow the other store
        return seconds

    pods = [namespace.backend("run", namespace.pod(f"pod-{n}")) for n in range(nodes)]
    with RedisServer() as redis, bare_clients(namespace, [pod.api.target.credentials.token() for pod in pods]) as floor:
        ours = [handler(backend) for backend in pods]
        theirs = [handler(RedisRendezvousBackend.connect(redis.endpoint, "run")) for _ in pods]
        rested(meet(ours))
        rested(meet(theirs))
        sent = sum(pod.api.requests for pod in pods)
        yield "requests per node, first round", sent / nodes
        for _ in range(repeat):
            on_k8s, on_redis, bare = rested(meet(ours)), rested(meet(theirs)), rested(floor())
            before, sent = sent, sum(pod.api.requests for pod in pods)
            yield "requests per node, later round", (sent - before) / nodes
            yield f"seconds of a later round, {kind}: k8s", on_k8s
            yield f"seconds of a later round, {kind}: Redis", on_redis
            yield "seconds of the floor", bare
            yield f"k8s / Redis, {kind}", on_k8s / on_redis
        for each in (*ours, *theirs):
            each.leave("the benchmark is over")


def recovery(kubelet: Kubelet, *, machine_is_dead: bool) -> Samples:
    """Delete the pod of rank 0, and then the Job."""
    namespace = kubelet.namespace
    namespace.kubectl("apply", "-f", "job.yaml")
    lost, *others = kubelet.start(3)
    lost.says("step 10 on 3 workers")
    began = time.monotonic()
    kubelet.delete(lost, machine_is_dead=machine_is_dead)
    for pod in others:
        pod.says("of 2 starts after")
    yield f"seconds to train again, {'dead machine' if machine_is_dead else 'SIGTERM'}", time.monotonic() - began
    namespace.kubectl("delete", "-f", "job.yaml")
    kubelet.close()
    began = time.monotonic()
    namespace.ask("DELETE", f"{namespace.pods}?gracePeriodSeconds=0")
    eventually("no Lease is left", lambda: not namespace.lease_names(), every=0.05)
    yield "seconds until no Lease is left", time.monotonic() - began


def measure(nodes: int, repeat: int) -> Samples:
    with tempfile.TemporaryDirectory() as folder, control_plane(Path(folder)) as server, ForkServer() as forks:
        for machine_is_dead in (False, True) * repeat:
            with closing(Kubelet(Namespace(server), forks, Path(folder))) as kubelet:
                yield from recovery(kubelet, machine_is_dead=machine_is_dead)
        for stores in (None, NoStores()):
            yield from rounds(Namespace(server), nodes, 4 * repeat, stores)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=64)
    parser.add_argument("--repeat", type=int, default=5, help="jobs of each kind; there are four times as many rounds")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    given = parser.parse_args()
    leave_the_network()
    sys.setswitchinterval(0.1)  # as in handlers.py: hundreds of threads share one interpreter
    samples = defaultdict(list)
    for what, value in measure(given.nodes, given.repeat):
        samples[what].append(value)
        print(f"{what}: {value:.2f}", file=sys.stderr)
    figures = {what: median(values) for what, values in samples.items()}
    print(json.dumps(figures) if given.json else "\n".join(f"{what:58}{value:7.2f}" for what, value in figures.items()))


if __name__ == "__main__":
    main()
