"""A rendezvous backend on NATS JetStream.

All runs share one stream. A value is the last message of a subject. When this message expires, the server writes an
empty one, which wakes the clients that wait. nats-py needs an event loop, so that runs in a thread of its own.
"""

import asyncio
import functools
import math
import threading
import time
from contextlib import suppress

from nats.aio.client import Client
from nats.errors import ConnectionClosedError, Error, TimeoutError
from nats.js.api import AckPolicy, DeliverPolicy, Header
from nats.js.errors import BadRequestError, NotFoundError

from rdzv_core import KeyValueBackend, RendezvousConnectionError, open_handler
from rdzv_core.endpoint import parse_endpoint
from rdzv_core.kit.forks import PerProcess

STREAM = "rdzv"
RUN_MARK = "x"  # stands before the run id in a subject

ANOTHER_WROTE_FIRST = 10071, 10164  # error codes of the server


def start_loop():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="rdzv-nats", daemon=True).start()
    return loop


LOOP = PerProcess(start_loop)  # a forked child does not have the thread


class Link:
    """The connection of one backend in one process."""

    def __init__(self):
        self.client = Client()
        self.connecting = asyncio.Lock()
        self.is_closed = False


def blocking(method):
    """Make an async method callable from any thread. It is connected, and raises only errors of rdzv-core."""

    @functools.wraps(method)
    def call(self, *args):
        return asyncio.run_coroutine_threadsafe(self._call(method, *args), LOOP.get()).result()

    return call


class NatsBackend(KeyValueBackend):
    name = "nats"

    def __init__(self, endpoint, run_id):
        super().__init__(run_id)
        self.endpoint = endpoint
        # In hex: a run id can be any text, but a subject cannot.
        self._subject = f"{STREAM}.{RUN_MARK}{run_id.encode().hex()}."
        self._link = PerProcess(Link)
        self.request_timeout = 1.0

    def __reduce__(self):
        """Pickle without the connection."""
        return NatsBackend, (self.endpoint, self.run_id)

    # --- the values of a run

    @blocking
    async def read_value(self, key):
        try:
            message = await self._stream.get_last_msg(STREAM, self._subject + key)
        except NotFoundError:
            return None, 0
        return value_of(message), message.seq

    @blocking
    async def write_value(self, key, value, ttl, version):
        headers = {Header.EXPECTED_LAST_SUBJECT_SEQUENCE: str(version)}
        try:
            written = await self._stream.publish(self._subject + key, value, headers=headers, msg_ttl=math.ceil(ttl))
            return written.seq
        except BadRequestError as error:
            if error.err_code in ANOTHER_WROTE_FIRST:
                return None
            raise

    @blocking
    async def watch_values(self, prefix, is_news, timeout):
        found = {}
        deadline = time.monotonic() + timeout
        client = self._link.get().client
        messages = await client.subscribe(client.new_inbox())

        async def receive_one(seconds):
            message = await messages.next_msg(seconds)
            key = message.subject.removeprefix(self._subject)
            found[key] = value_of(message), message.metadata.sequence.stream

        try:
            consumer = await self._stream.add_consumer(
                STREAM,
                deliver_subject=messages.subject,
                filter_subject=f"{self._subject}{prefix}>",
                deliver_policy=DeliverPolicy.LAST_PER_SUBJECT,
                ack_policy=AckPolicy.NONE,
                mem_storage=True,
            )

            # The server first sends the present values. Only all of them together can be judged.
            present_values = consumer.delivered.consumer_seq + consumer.num_pending
            for _ in range(present_values):
                await receive_one(self.request_timeout)

            while not is_news(found):
                time_left = deadline - time.monotonic()
                if time_left <= 0:
                    break
                with suppress(TimeoutError):
                    await receive_one(min(time_left, 1.0))  # a call that has begun may miss the end of the connection
            return found
        finally:
            with suppress(Error):
                await messages.unsubscribe()

    @blocking
    async def delete_values(self):
        await self._stream.purge_stream(STREAM, subject=f"{self._subject}>")

    @blocking
    async def runs(self):
        found = await self._stream.stream_info(STREAM, subjects_filter=f"{STREAM}.>")
        run_ids = {run_id_of(subject) for subject in found.state.subjects or ()}
        return tuple(sorted(run_ids))

    # --- the connection

    @property
    def _stream(self):
        return self._link.get().client.jetstream(timeout=self.request_timeout)

    async def _call(self, method, *args):
        maybe_applied = False
        try:
            await asyncio.wait_for(self._connect(), self.request_timeout)
            client = self._link.get().client
            maybe_applied = True  # from here on, a write may reach the server even if the call fails
            return await method(self, *args)
        except (Error, OSError) as error:
            if maybe_applied and isinstance(error, TimeoutError):
                await close(client)  # it may have lost data, so the next call connects again
            raise RendezvousConnectionError(
                f"Cannot use NATS at {self.endpoint} for run {self.run_id!r}: {str(error) or 'no answer'}. "
                "Does the server run with --jetstream?",
                maybe_applied=maybe_applied,
                permanent="Authorization" in str(error),  # a retry does not help with a wrong password
                run_id=self.run_id,
            ) from error

    async def _connect(self):
        link = self._link.get()
        async with link.connecting:  # calls of several threads share one connection
            if link.is_closed:
                raise ConnectionClosedError
            if link.client.is_connected:
                return

            await close(link.client)
            link.client = Client()
            await link.client.connect(
                [f"{self.endpoint.scheme or 'nats'}://{address}" for address in self.endpoint.addresses],
                user=self.endpoint.user,
                password=self.endpoint.password,
                error_cb=ignore,
                allow_reconnect=False,  # rdzv-core repeats a call that failed, and that connects again
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                dont_randomize=True,  # the job may have seeded the generator
                ping_interval=1,  # two without an answer end the connection
            )

            try:
                await self._create_stream()
            except BaseException:
                await close(link.client)  # so that the next call tries again
                raise

    async def _create_stream(self):
        with suppress(BadRequestError):  # it exists with other settings, such as replicas
            await self._stream.add_stream(
                name=STREAM,
                subjects=[f"{STREAM}.>"],
                max_msgs_per_subject=1,
                allow_msg_ttl=True,
                allow_rollup_hdrs=True,
                subject_delete_marker_ttl=1,  # the empty message after an expiry
            )

    def close(self):
        asyncio.run_coroutine_threadsafe(self._close(), LOOP.get()).result()

    async def _close(self):
        link = self._link.get()
        async with link.connecting:
            link.is_closed = True
            await close(link.client)


def value_of(message):
    """Return a message's value. None for the empty message that the server writes after an expiry."""
    return message.data or None


def run_id_of(subject):
    """Return the run id in a subject, which has the form STREAM.RUN.KEY."""
    run = subject.split(".")[1]
    return bytes.fromhex(run[len(RUN_MARK) :]).decode()


async def close(client):
    """Close a connection. Do not wait for data that cannot be sent."""
    await asyncio.wait([asyncio.gather(client.close(), return_exceptions=True)], timeout=0.5)


async def ignore(error):
    """Keep nats-py from logging an error that it also raises."""


def create_handler(params):
    endpoint = parse_endpoint(params.endpoint, default_port=4222, schemes=("nats", "tls"), allow_list=True)

    def connect(_options):
        return NatsBackend(endpoint, params.run_id), endpoint

    return open_handler(params, connect)
