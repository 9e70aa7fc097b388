"""Connections between launchers, which show at once that one was killed, and soon that a host is silent.

Each member of a round holds a connection to the launcher of rank 0. When a process dies, its kernel closes the
connections that it held. So a connection that ends without a goodbye, and is not made again, shows a death.

The kernels also probe each connection every second. Silence is only a suspicion, since the network may have stalled:
the session asks through the store whether the node lives.

Each end first sends a line with its id. After that, a launcher that cannot reach the store sends its pleas, one on each
line. The other end answers with its news: the register, if it has not sent that one yet. It also does so before a
goodbye. Older releases take any other line for a goodbye. So pleas go only to a node that has put a blank after its id,
and news only to one that has put two.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import socket
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent import futures
from enum import Enum
from time import monotonic
from typing import Any

from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.limits import MORE_FILES, files_of_rank_0, raise_file_limit
from rdzv_core.kit.tcp_store import BACKLOG, listen_at
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.register import Bootstrap
from rdzv_engine.node.orders import Plea
from rdzv_engine.runtime.forks import keep_from_children, may_be_inherited

logger = logging.getLogger("rdzv_core.dynamic")

RECONNECT_SECONDS = 0.25
"""Seconds that a node has to connect again before its process counts as dead."""

ALONE_SECONDS = 0.15
"""The same if no other connection has ended, so that no crowd connects. A cgroup may hold a process for 0.1 s."""

CONNECT_SECONDS = 10.0
"""Seconds after which an attempt to connect is given up."""

FIRST_PAUSE, LONGEST_PAUSE = 0.05, 60.0
"""Seconds between two attempts to connect: each pause is twice the last."""

PROBE_SECONDS, PROBES = 1, 3
"""Seconds between two TCP keep-alives, and how many may be lost. A connection ends 4 s after its last answer."""

HURRY_SECONDS, HURRIED_ATTEMPT = 3.0, 0.15
"""For so many seconds after silence, a member begins a new connection at this interval. TCP itself retries only after
a second, which would make a stall look longer."""

ACCEPT_PAUSE = 1.0
"""Seconds without new connections after one could not be accepted."""

REPORTERS = 3
"""Of all members that miss rank 0, only ranks 1 to 3 report its death, to spare the store."""

GOODBYE = b"bye\n"

_PLEA = re.compile(rb"plea (\w{1,64})((?: \d{1,9})+)\n")
"""The id of a round, and ranks."""

_NEWS = re.compile(rb"news (\S+)\n")


class _End(Enum):
    """How a connection ended."""

    GOODBYE = "the other launcher has closed it"
    BROKEN = "closed without a goodbye"
    RESET = "dropped by a firewall, or by the other kernel after silence"
    SILENT = "no answer"


def _ignore(*_: object) -> None:
    """Stands in for a callback that was not given."""


class Peers:
    """The connections of one launcher. One thread serves them all.

    They are no condition of a round: where they fail, the TTL decides.

    Args:
        node_id: This node.
        ports: The ports to listen at; None for any.
    """

    def __init__(self, node_id: str, ports: range | None = None) -> None:
        self._node_id = node_id
        self._ports = ports
        self.report_to(_ignore)
        self.plead_with(lambda: None, math.inf)
        self.share_news(bytes, _ignore)
        self._has_warned = False
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False
        self._says_goodbye = True
        # The rest belongs to the thread.
        self._stopping = asyncio.Event()
        self._listeners: dict[str, socket.socket] = {}  # by address
        self._serving: set[asyncio.Task[None]] = set()  # asyncio keeps no task alive
        self._suspects: set[str] = set()
        self._connected: dict[str, asyncio.StreamWriter] = {}
        self._takes_pleas: set[asyncio.StreamWriter] = set()
        self._takes_news: dict[asyncio.StreamWriter, bytes] = {}  # with the last news that each has got
        self._missed: dict[str, asyncio.StreamWriter] = {}  # broken connections that were not made again yet
        self._last_ends = deque([-math.inf], maxlen=2)  # when the last two of those have ended
        self._to_rank_0: asyncio.Task[None] | None = None
        self._holds: tuple[str, int] | None = None  # rank 0's address and port, while that task is connected
        self._round = self._rank = 0

    def report_to(
        self,
        died: Callable[[str], None],
        silent: Callable[[str, bool], None] = _ignore,
        heard: Callable[[str], None] = _ignore,
        cut_off: Callable[[str, Plea], None] = _ignore,
    ) -> None:
        """Set the callbacks. Each gets the id of the other node, in the thread of the connections.

        Args:
            died: Its process has died.
            silent: It does not answer. Called on both ends; the flag says whether this node should check on it.
            heard: It was silent, and is connected again.
            cut_off: It has sent a plea. Called on rank 0, and for rank 0's own on the ranks that report on it.
        """
        self._died, self._silent, self._heard, self._cut_off = died, silent, heard, cut_off

    def plead_with(self, own_plea: Callable[[], Plea | None], pause: float) -> None:
        """Ask ``own_plea`` every ``pause`` seconds, and send what it returns. Call this before the first round."""
        self._own_plea, self._plea_pause = own_plea, pause

    def share_news(self, own_news: Callable[[], bytes], told: Callable[[bytes], None]) -> None:
        """Send what ``own_news`` returns, one word or nothing, to nodes that need it. ``told`` gets that of others."""
        self._own_news, self._told = own_news, told

    def listen(self, address: str, world: int = 0) -> int:
        """Accept the launchers of a round with ``world`` members; returns the port, or 0 if that is not possible."""
        limit, needed = raise_file_limit(), files_of_rank_0(world)
        if limit < needed:  # leave the files to the store
            self._warn_once(f"it is limited to {limit} open files, and {world} nodes need {needed}")
            return 0
        return self._do(self._listen, address) or 0

    def _warn_once(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "Rank 0 cannot hold a connection to each launcher: %s. A lost node is noticed only after its TTL. %s",
                cause,
                MORE_FILES,
            )

    def connect(self, assignment: Assignment, address: Bootstrap) -> None:
        """This node is in a round: connect to its rank 0, and say goodbye if another had that rank before."""
        self._do(self._connect, assignment, address)

    def close(self, *, left: bool = True) -> None:
        """End all connections. Without ``left``, no goodbye is sent, and the others remove this node's record."""
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
            if was_closed or self._thread is None or self._loop is None:
                return
            self._says_goodbye = left
            self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(1.0)

    def _do(self, work: Callable[..., Coroutine[Any, Any, int | None]], *args: Any) -> int | None:
        """Let the thread do ``work``, and wait for the result; None if it fails."""
        with self._lock:
            if self._is_closed:
                return None
            try:
                if self._loop is None:
                    self._start()
                assert self._loop is not None
                return asyncio.run_coroutine_threadsafe(work(*args), self._loop).result(CONNECT_SECONDS)
            except (OSError, RuntimeError, futures.TimeoutError) as error:  # such as: too many open files
                logger.debug("no connections between launchers: %s", error)
                return None

    def _start(self) -> None:
        loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._serve_loop, args=(loop,), name="rdzv-peers", daemon=True)
        self._thread.start()
        self._loop = loop

    # --- in the thread -----------------------------------------------------------------------------------

    def _serve_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.run_until_complete(self._run())
        finally:
            loop.close()

    async def _run(self) -> None:
        pleading = asyncio.create_task(self._plead())
        await self._stopping.wait()
        pleading.cancel()
        for listener in self._listeners.values():
            asyncio.get_running_loop().remove_reader(listener)
            may_be_inherited(listener.fileno())
            listener.close()
        await asyncio.sleep(0)  # a task that is cancelled before it starts would not close its connection
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()  # each says goodbye
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _plead(self) -> None:
        while self._plea_pause < math.inf:
            await asyncio.sleep(self._plea_pause)
            if (plea := self._own_plea()) is None:
                continue
            line = f"plea {plea.round_id} {' '.join(map(str, plea.ranks))}\n".encode()
            for writer in self._takes_pleas:
                if not writer.is_closing() and not writer.transport.get_write_buffer_size():
                    writer.write(line)

    def _tell(self, writer: asyncio.StreamWriter) -> None:
        if writer in self._takes_news and not writer.is_closing():
            news = self._own_news()
            if news != self._takes_news[writer]:
                self._takes_news[writer] = news
                writer.write(b"news %b\n" % news)

    async def _listen(self, address: str) -> int:
        if address not in self._listeners:
            listener = self._listeners[address] = listen_at(address, self._ports)
            listener.setblocking(False)
            keep_from_children(listener.fileno())
            self._accept_when_ready(listener)
        port: int = self._listeners[address].getsockname()[1]
        return port

    def _accept_when_ready(self, listener: socket.socket) -> None:
        if not self._stopping.is_set():
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept those who wait. Out of files, asyncio's own server would log a traceback for each backlog slot."""
        loop = asyncio.get_running_loop()
        try:
            for _ in range(BACKLOG):
                task = loop.create_task(self._serve(listener.accept()[0]))
                self._serving.add(task)
                task.add_done_callback(self._serving.discard)
        except (BlockingIOError, ConnectionError):
            pass
        except OSError as error:
            self._warn_once(str(error.strerror))
            loop.remove_reader(listener)
            loop.call_later(ACCEPT_PAUSE, self._accept_when_ready, listener)

    async def _connect(self, assignment: Assignment, address: Bootstrap) -> None:
        if assignment.round < self._round:
            return  # this took so long that the next round has begun
        self._round, self._rank = assignment.round, assignment.rank
        for writer in [writer for writer, last in self._takes_news.items() if last]:
            self._tell(writer)  # it has pleaded, and must stop its workers before those of this round start
        if assignment.rank > 0 and self._holds == (address.addr, address.peer_port):
            return  # the same launcher again; new connections of thousands of members would cost it seconds
        if self._to_rank_0 is not None:
            self._to_rank_0.cancel()
        self._to_rank_0 = self._holds = None
        if assignment.rank > 0 and address.peer_port:
            self._to_rank_0 = asyncio.create_task(self._stay_connected(address))

    async def _serve(self, connection: socket.socket) -> None:
        """Hold a connection that a member has made to this node."""
        reader, writer = await asyncio.open_connection(sock=connection)
        peer, end = await self._hold(reader, writer)
        if not peer or end is _End.GOODBYE or peer in self._connected:
            return
        if end is not _End.SILENT and await self._comes_back(peer, writer):
            return
        if end is _End.BROKEN:
            self._died(peer)
        else:
            self._suspect(peer, reports=True)

    async def _comes_back(self, peer: str, ended: asyncio.StreamWriter) -> bool:
        self._missed[peer] = ended
        self._last_ends.append(began := monotonic())
        for _ in range(2):  # if this thread was late, a new connection may still wait to be accepted
            await asyncio.sleep(ALONE_SECONDS / 2)
        if self._last_ends[0] > began - RECONNECT_SECONDS:  # a proxy may have closed them all
            await asyncio.sleep(RECONNECT_SECONDS - ALONE_SECONDS)
        if self._missed.get(peer) is not ended:
            return True
        del self._missed[peer]
        return False

    def _suspect(self, peer: str, *, reports: bool) -> None:
        self._suspects.add(peer)
        self._silent(peer, reports)

    async def _stay_connected(self, address: Bootstrap) -> None:
        """Hold a connection to rank 0, and make it again when it ends."""
        rank_0, pause, where = "", 0.0, (address.addr, address.peer_port)
        hurry_until = 0.0
        backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        while True:
            began = monotonic()
            hurries = began < hurry_until
            timeout = HURRIED_ATTEMPT if hurries else CONNECT_SECONDS
            try:
                reader, writer = await asyncio.wait_for(asyncio.open_connection(*where), timeout)
            except ConnectionRefusedError:
                if rank_0:
                    if self._rank <= REPORTERS:
                        self._died(rank_0)
                    return
            except (OSError, asyncio.TimeoutError):
                pass
            else:
                if self._stopping.is_set() or asyncio.current_task() is not self._to_rank_0:
                    writer.close()  # before Python 3.12, wait_for() may swallow that it was cancelled
                    return
                if peername := writer.get_extra_info("peername"):  # unless it has ended already
                    where = peername[:2]  # of the addresses of a name, the one that answers
                self._holds = address.addr, address.peer_port
                peer, end = await self._hold(reader, writer)
                self._holds = None
                if end is _End.GOODBYE:
                    return
                if peer:
                    rank_0, pause = peer, 0.0
                    backoff.reset()
                if peer and end is not _End.BROKEN:  # rank 0 may ask about this node, too
                    self._suspect(peer, reports=self._rank <= REPORTERS and end is _End.SILENT)
                    hurry_until = monotonic() + HURRY_SECONDS
            if hurries:
                await asyncio.sleep(began + HURRIED_ATTEMPT - monotonic())
            else:
                await asyncio.sleep(pause)
                pause = backoff.next()

    async def _hold(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> tuple[str, _End]:
        """Exchange ids, and wait for the end. Returns the id of the other node, if it gave one, and the end."""
        peer, connection = "", writer.get_extra_info("socket")
        descriptor = connection.fileno()
        keep_from_children(descriptor)
        try:
            _send_probes(connection)
            writer.write(f"{self._node_id}  \n".encode())
            greeting = await reader.readline()
            peer = greeting.decode("ascii", "replace").strip()
            if greeting.endswith(b" \n"):
                self._takes_pleas.add(writer)
            if greeting.endswith(b"  \n"):
                self._takes_news[writer] = b""
            self._connected[peer] = writer
            self._missed.pop(peer, None)
            if peer in self._suspects:
                self._suspects.remove(peer)
                self._heard(peer)
            while self._take(peer, writer, line := await reader.readline()):
                pass
            return peer, _End.GOODBYE if line.endswith(b"\n") else _End.BROKEN
        except ConnectionError:
            return peer, _End.RESET
        except (OSError, ValueError):  # no answer to the keep-alives; or a line without an end
            return peer, _End.SILENT
        except asyncio.CancelledError:
            self._tell(writer)
            if self._says_goodbye:
                writer.write(GOODBYE)
            raise
        finally:
            if self._connected.get(peer) is writer:
                del self._connected[peer]
            self._takes_pleas.discard(writer)
            self._takes_news.pop(writer, None)
            may_be_inherited(descriptor)
            writer.close()

    def _take(self, peer: str, writer: asyncio.StreamWriter, line: bytes) -> bool:
        """Act on a line of the other node. Returns False if it ends the connection."""
        if news := _NEWS.fullmatch(line):
            self._told(news[1])
        elif plea := _PLEA.fullmatch(line):
            self._tell(writer)
            if self._rank <= REPORTERS:
                self._cut_off(peer, Plea(plea[1].decode(), tuple(map(int, plea[2].split()))))
        else:
            return False
        return True


def _send_probes(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
