"""What the errors of python-etcd, of urllib3 and of etcd's v2 API mean.

An error is one of three things. ``Refused`` is an answer about a key. ``Broken`` is the failure of one member, after
which a retry may help: ``sent`` says that etcd may have applied the request, and ``permanent`` that a retry on this
member is useless. Anything else passes unchanged. Both libraries are imported on first use.
"""

from __future__ import annotations

from ..gateway.errors import Broken, broken_by, broken_by_page
from ..gateway.messages import MALFORMED
from ..gateway.refusals import Remedy, look_up

_DEEPEST_NESTING = 6  # of errors within errors
_NOT_JSON = "Bad response : "  # python-etcd puts this before the text of an answer
_V2_IS_OFF = (
    "this server does not serve the v2 API. Use the backend etcd-v3 (--rdzv-backend=etcd-v3), or start etcd 3.5 or "
    "older with --enable-v2; etcd 3.6 has no v2 API"
)


class Refused(Exception):
    """etcd refused the call: the key is missing, exists already, or has another value.

    Attributes:
        maybe_applied: Whether an earlier try of the call may have been applied.
    """

    def __init__(self, *, maybe_applied: bool) -> None:
        super().__init__()
        self.maybe_applied = maybe_applied


def is_refusal(error: Exception) -> bool:
    """Whether the error of python-etcd stands for :class:`Refused`."""
    import etcd

    return isinstance(error, (etcd.EtcdKeyError, etcd.EtcdCompareFailed))


def as_broken(error: Exception, *, tls: bool) -> Broken | None:
    """Return the failure of a member that this error shows; None if it is an answer, or a bug."""
    import etcd
    from urllib3.exceptions import HTTPError

    if isinstance(error, Broken):
        return error
    if isinstance(error, etcd.EtcdInsufficientPermissions):
        return Broken(
            "user or password is wrong, or this user may not use these keys. Check RDZV_ETCD_USERNAME and "
            f"RDZV_ETCD_PASSWORD, and the role's permissions on the option key_prefix. It said: {error}",
            sent=False,
            permanent=True,
        )

    # python-etcd wraps some errors of the connection in EtcdConnectionFailed, and lets the others pass.
    if isinstance(error, etcd.EtcdConnectionFailed):
        cause = getattr(error, "cause", None)
        return _broken_by_connection(cause if isinstance(cause, Exception) else error, tls=tls)
    if isinstance(error, (HTTPError, OSError)):
        return _broken_by_connection(error, tls=tls)

    if isinstance(error, etcd.EtcdException):
        return _broken_by_answer(error)
    if isinstance(error, (*MALFORMED, RecursionError)):  # python-etcd does not check the JSON that it uses
        return Broken("its answer is not in etcd's format", sent=True)
    return None


def _broken_by_answer(error: Exception) -> Broken | None:
    """Describe an error that python-etcd has made of the server's answer; None if the caller must handle it."""
    import etcd

    # The cluster is changing, so a retry may work.
    if isinstance(error, (etcd.EtcdLeaderElectionInProgress, etcd.EtcdClusterIdChanged, etcd.EtcdWatcherCleared)):
        return Broken(str(error), sent=True)
    if isinstance(error, (etcd.EtcdKeyError, etcd.EtcdValueError)):  # about the request, and not about the member
        return None

    message = str(error)
    if "404 page not found" in message:
        return Broken(_V2_IS_OFF, sent=False, permanent=True)
    if message.startswith(_NOT_JSON):  # for example, the error page of a proxy
        return broken_by_page(message.removeprefix(_NOT_JSON))
    if isinstance(error, etcd.EtcdEventIndexCleared):  # a watch is too far behind, and its caller reads again
        return None

    # Unless the table of etcd's refusals says that nothing was written, assume that a write may have been applied.
    known = look_up(message)
    may_be_applied = known is None or known.remedy is Remedy.NEXT_MEMBER_MAYBE_APPLIED
    return Broken(f"etcd says: {message}", sent=may_be_applied)


def _broken_by_connection(error: Exception, *, tls: bool) -> Broken:
    """Describe an error of urllib3 or of a socket. A request counts as sent unless connecting has failed."""
    from urllib3.exceptions import ConnectTimeoutError, NameResolutionError, NewConnectionError, SSLError

    reason = getattr(error, "reason", None)  # urllib3's MaxRetryError has the real error there
    inner = reason if isinstance(reason, Exception) else error
    has_connected = not isinstance(inner, (SSLError, NewConnectionError, ConnectTimeoutError, NameResolutionError))

    # An error of the system or of TLS gets the same advice as with the v3 API. Any other keeps urllib3's text.
    cause = _system_error(inner)
    if cause is None:
        return Broken(str(inner), sent=has_connected)
    return broken_by(cause, sent=has_connected, tls=tls)


def _system_error(error: BaseException | None) -> OSError | None:
    """Find the error of the operating system or of TLS inside the library's errors."""
    for _ in range(_DEEPEST_NESTING):
        if error is None or isinstance(error, OSError):
            return error
        wrapped = next((part for part in error.args if isinstance(part, BaseException)), None)
        error = wrapped or error.__cause__ or error.__context__
    return None
