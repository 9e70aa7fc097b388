"""The protocol's values as bytes: versioned JSON with strict types and limits. ``docs/internals/wire.md`` describes it.

A form below declares the limits of each field, and the order in the JSON; the names are those of the dataclasses of
``machine``. Any fault in the bytes is a ``RendezvousStateError``. A value that no reader would accept is
refused with the same error when it is written, so that one bad node fails alone.

Older nodes tell the kind of a restart or a drain from the first words of its reason. So that is how these kinds are
stored, and only this module knows the words.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Annotated, Any, TypeVar

import msgspec

from rdzv_core.errors import RendezvousStateError, visible
from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.error_kinds import judge_status, judge_words
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import (
    LISTED_RANKS,
    MOST_NAMES,
    DrainKind,
    Exclusion,
    Ledger,
    Outlook,
    Page,
    Register,
    Restart,
    Unfit,
)
from rdzv_engine.machine.report import MOST_VOUCHED, NO_REPORT, Evidence, Report, WorkerFailure, shortened

__all__ = [
    "VERSION",
    "decode_page",
    "decode_record",
    "decode_register",
    "encode_page",
    "encode_record",
    "encode_register",
    "read_failure",
]

VERSION = 1
"""The version of all values. A reader refuses any other. It ignores fields that it does not know."""

MAX_REGISTER = 16 * 1024
MAX_RECORD = 8 * 1024
MAX_PAGE = 64 * 1024
"""The largest values, in bytes. A page has about ``PAGE_SIZE`` members of at most
150 bytes; the rest is for pages that the hash fills unevenly."""

_SHORTER_REASONS = (100, 20)
"""If the register does not fit, the reasons in its lists are cut to so many bytes. Their kind is in the first 20."""

SIGNATURE_LENGTH = 10
"""Bytes before a value, if the run has a key: see :mod:`rdzv_engine.runtime.signed`."""

WRONG_SIGNATURE = bytes(SIGNATURE_LENGTH)
_START = (b'{"v":', b'{"event":')
"""How a value begins, and an event of the history."""

OWN_ATTRIBUTE = "rdzv"
"""Nodes of minor version 0 refuse a record with an unknown field. So later fields are stored in its ``attrs``: the
minor version under this name, and each other field under this name, a full stop and its own."""

_TROUBLE_WORDS = {Restart.FAILURE: "the workers on ", Restart.STALL: "no worker progresses"}
_DRAIN_WORDS = {DrainKind.FAILURES: "it has ended ", DrainKind.SLOWNESS: "the steps on "}
"""How a stored reason of each kind begins."""

_UNREACHABLE_WORDS = "no connection to rank 0"
"""Anywhere in a stored reason of this kind."""

_FAILURE = re.compile(
    r"(?:rank [^(]*\((?P<error>.*?)\)?|.*exited with status (?P<status>\d+)|.*killed by SIG(?P<vague>ABRT|TERM|PIPE))"
)
"""How nodes before minor version 4 describe the failure of a worker."""

_STORED_EVIDENCE = {
    Evidence.LOST_PEER: (0, ""),
    Evidence.WAITED: (0, "waited"),
    Evidence.ABORTED: (1, "aborted"),
    Evidence.HIDDEN: (1, "hidden"),
    Evidence.UNEXPLAINED: (1, ""),
    Evidence.OWN_ERROR: (2, ""),
    Evidence.PROGRAM: (2, "program"),
    Evidence.OUT_OF_MEMORY: (2, "memory"),
    Evidence.CARD_FAULT: (2, "card"),
}
"""The fields ``evidence`` and ``kind`` of a report. Nodes of minor version 3 refuse any other number."""
_READ_EVIDENCE = {stored: evidence for evidence, stored in _STORED_EVIDENCE.items()}

_Id = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
_Word = Annotated[str, msgspec.Meta(max_length=64)]
_Line = Annotated[str, msgspec.Meta(max_length=1000)]
_Text = Annotated[str, msgspec.Meta(max_length=1024)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
_Nodes = Annotated[int, msgspec.Meta(ge=1, le=2**31)]
_Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
_Seconds = Annotated[float, msgspec.Meta(gt=0, le=1e9)]
_Elapsed = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
_Version = Annotated[int, msgspec.Meta(ge=VERSION, le=VERSION)]


_SHORT_NAMES = {"node_id": "id", "min_nodes": "min", "max_nodes": "max", "last_round": "left"}


class _Form(msgspec.Struct, omit_defaults=True, kw_only=True, rename=_SHORT_NAMES):
    pass


class _Rules(_Form):
    min_nodes: _Nodes
    max_nodes: _Nodes
    interval: _Seconds
    ttl: _Seconds


class _Address(_Form):
    addr: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    port: _Port
    peer_port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0


class _Closed(_Form):
    by: _Word
    outcome: _Word
    reason: _Line
    at: _Word


class _Notice(_Form):
    seconds: _Elapsed
    reason: _Line
    soft: bool = False
    admits: bool = False


class _Failure(_Form):
    name: _Text
    reason: _Line
    age: _Elapsed = 0.0


class _Drain(_Form):
    name: _Text
    rank: _Count
    symptom: _Line
    suspects: _Nodes = 1
    age: _Elapsed = 0.0
    progressed: bool = False


class _Ledger(_Form):
    failures: Annotated[tuple[_Failure, ...], msgspec.Meta(max_length=MOST_NAMES)] = ()
    step: _Count | None = None
    futile: _Count = 0
    gave_up: bool = False
    drain: _Drain | None = None
    slow_ranks: Annotated[list[_Count], msgspec.Meta(max_length=MOST_NAMES)] = []
    hang: _Word = ""
    streak: _Count = 0
    suspect: _Text = ""
    tried: _Line = ""
    hangs: _Count = 0


class _Register(_Form):
    v: _Version
    life: _Id
    revision: _Count
    write_id: _Id
    rules: _Rules
    after: _Word = ""
    round: _Count = 0
    round_id: _Word = ""
    world: _Count = 0
    bootstrap: _Address | None = None
    waiting: _Count = 0
    lost: _Count = 0
    finished: _Count = 0
    restart: bool = False
    planned: bool = False
    drained: Annotated[dict[_Text, _Line], msgspec.Meta(max_length=MOST_NAMES)] = {}
    rollcall: bool = False
    reason: _Line = ""
    closed: _Closed | None = None
    asked: Annotated[list[_Id], msgspec.Meta(max_length=MOST_NAMES)] = []
    notice: _Notice | None = None
    ledger: _Ledger | None = None
    done: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]*\Z", max_length=LISTED_RANKS // 4)] = ""
    job: _Word = ""
    origin: Annotated[str, msgspec.Meta(max_length=2000)] = ""
    outlook: Outlook = Outlook.READY
    excused: bool = False
    pause: Annotated[int, msgspec.Meta(ge=0, le=10**9)] = 0
    unfit: Unfit | None = None


class _Claim(_Form):
    round: _Count
    round_id: _Id


class _Record(_Form):
    v: _Version
    node_id: _Id
    seq: _Count
    addr: Annotated[str, msgspec.Meta(max_length=255)]
    pid: _Count
    local_id: _Count
    min_nodes: _Nodes
    max_nodes: _Nodes
    last_round: _Count = 0
    claim: _Claim | None = None
    steady: bool = False
    after: _Word = ""
    done: bool = False
    rank_hint: _Count | None = None
    domain: _Word = ""
    attrs: dict[_Text, _Text] = {}


class _Place(_Form):
    rank: _Count
    count: _Nodes = 1
    where: _Line = ""
    waits: bool = False


class _Stall(_Form):
    rank: _Count
    step: _Count
    seconds: _Elapsed
    state: _Line = ""
    places: list[_Place] = []


class _Position(_Form):
    rank: _Count
    count: _Nodes = 1
    where: _Line = ""
    waits: bool = False
    works: bool = False
    state: _Line = ""
    begun: dict[_Word, _Count] = {}
    loads: bool = False
    exited: bool = False
    sign: _Line = ""
    mute: bool = False


class _Standstill(_Form):
    seconds: _Elapsed
    positions: list[_Position]
    moves: bool = False
    overdue: bool = False


class _Report(_Form):
    round: _Count = 0
    unreachable: _Line = ""
    attempts: _Count = 0
    failure: _Line = ""
    evidence: Annotated[int, msgspec.Meta(ge=0, le=2)] = 2
    kind: _Word = ""
    symptom: _Line = ""
    final: bool = False
    stopped: bool = False
    rejoins: bool = False
    step: _Count | None = None
    lasted: _Elapsed = 0.0
    stall: _Stall | None = None
    pace: _Elapsed = 0.0
    notice: _Notice | None = None
    saved: bool = False
    silent: bool = False
    advanced: bool = False
    vouches: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=MOST_VOUCHED)] = ()
    standstill: _Standstill | None = None
    just_ended: bool = False
    allowed: _Count = 0
    unfit: _Line = ""
    time_to_save: _Elapsed = 0.0
    out_of_time: bool = False


_STORED_DEFAULTS = msgspec.structs.asdict(_Report())


class _Page(_Form):
    v: _Version
    round_id: _Id
    ranks: dict[_Id, _Count]


# msgspec analyses each type when it first meets it. The first round should not wait for that.
for _kind in (_Register, Register, _Record, Record, _Report, Report, _Page, Page):
    msgspec.json.Decoder(_kind)

_T = TypeVar("_T")
_F = TypeVar("_F", bound=_Form)


def _encode(value: object, form: type[_Form], limit: int, what: str, **stored: object) -> bytes:
    """``stored`` has the fields whose stored value differs from that in ``value``."""
    fields = {name: getattr(value, name) for name in type(value).__slots__}  # type: ignore[attr-defined]
    versioned = SimpleNamespace(v=VERSION, **(fields | stored))
    try:
        data = msgspec.json.encode(msgspec.convert(versioned, form, from_attributes=True))
    except (msgspec.MsgspecError, UnicodeEncodeError, OverflowError) as error:
        raise _unfit(what, str(error)) from error
    if len(data) > limit:
        raise _unfit(what, f"{len(data)} bytes, of at most {limit}")
    return data


def _unfit(what: str, why: str) -> RendezvousStateError:
    return RendezvousStateError(
        f"The {what} that this node would write could not be read by the others ({why}). Check the values from "
        "--local-addr, --rdzv-conf and hook plugins."
    )


def _all_visible(value: Any) -> Any:
    if isinstance(value, dict):
        return {_all_visible(key): _all_visible(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [_all_visible(entry) for entry in value]
    return visible(value) if isinstance(value, str) else value


def _decode(data: bytes, form: type[_Form], kind: type[_T], limit: int, what: str) -> _T:
    return _convert(_read(data, form, limit, what), kind, what)


def _read(data: bytes, form: type[_F], limit: int, what: str) -> _F:
    if len(data) > limit:
        raise RendezvousStateError(
            f"The {what} in the backend is {len(data)} bytes long; at most {limit} are expected. It was not "
            f"written by rdzv-core, or by one that is newer than this."
        )
    try:
        read = msgspec.json.decode(data, type=form)
        if b"\\" in data or not data.isascii():
            read = msgspec.convert(_all_visible(msgspec.to_builtins(read)), type=form)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise RendezvousStateError(f"The {what} in the backend cannot be read: {_explain(data, error)}") from error
    return read


def _convert(read: _Form, kind: type[_T], what: str) -> _T:
    try:
        return msgspec.convert(read, kind, from_attributes=True)
    except msgspec.ValidationError as error:  # the one check that is not in a form: Rules
        raise RendezvousStateError(f"The {what} in the backend holds impossible rules: {error.__cause__}") from error


def _explain(data: bytes, error: Exception) -> str:
    if not data or data.startswith(WRONG_SIGNATURE):
        return (
            "it is empty, or not signed with the run key of this process. Set the RDZV_RUN_KEY of the run's nodes, "
            "or remove it if they have none."
        )
    if _is_signed(data):
        return "it is signed with a run key, and this process has none. Set the RDZV_RUN_KEY of the run's nodes."
    return (
        f"{error}. It begins with {data[:40]!r}. Another version of rdzv-core wrote it, or another program. Use "
        "another run id, or delete the run's keys."
    )


def _is_signed(data: bytes) -> bool:
    return data.startswith(_START, SIGNATURE_LENGTH) and not data.startswith(_START)


def without_signature(data: bytes) -> bytes:
    """Return a value as if its run had no key. Nothing then shows that it is authentic."""
    return data[SIGNATURE_LENGTH:] if _is_signed(data) else data


def mark_wrongly_signed(data: bytes) -> bytes:
    """Return the value in a form that only :func:`peek_register` reads, whether it has a signature or none."""
    value = without_signature(data)
    return WRONG_SIGNATURE + value if value.startswith(_START) else b""


def peek_register(data: bytes) -> Register | None:
    """Decode a register that has another run key than this process, without any check of it. None for other data."""
    try:
        return decode_register(data[SIGNATURE_LENGTH:]) if _is_signed(data) else None
    except RendezvousStateError:
        return None


def encode_register(register: Register) -> bytes:
    """Encode the register. Long reasons are cut, and lose what is not printable, such as bytes of a file name."""
    closed = register.closed and replace(register.closed, reason=visible(register.closed.reason[:1000]))
    reason = (
        _beginning_with(_TROUBLE_WORDS.get(register.trouble, ""), register.reason)
        if register.trouble
        else register.reason
    )
    if register.trouble is Restart.UNREACHABLE and _UNREACHABLE_WORDS not in reason[:1000]:
        reason = f"{_UNREACHABLE_WORDS}: {reason}"
    drained = {
        name: _beginning_with(_DRAIN_WORDS.get(why.kind, ""), why.reason) for name, why in register.drained.items()
    }
    stored: dict[str, object] = {"reason": visible(reason[:1000]), "closed": closed, "drained": drained}
    for size in _SHORTER_REASONS:
        with suppress(RendezvousStateError):
            return _encode(register, _Register, MAX_REGISTER, "register", **stored)
        stored["drained"] = {name: shortened(text, size) for name, text in drained.items()}
        stored["ledger"] = _with_shorter_reasons(register.ledger, size)
    return _encode(register, _Register, MAX_REGISTER, "register", **stored)


def _with_shorter_reasons(ledger: Ledger | None, size: int) -> Ledger | None:
    if ledger is None:
        return None
    failures = tuple(replace(failure, reason=shortened(failure.reason, size)) for failure in ledger.failures)
    return replace(ledger, failures=failures)


def _beginning_with(words: str, reason: str) -> str:
    return reason if reason.startswith(words) else f"{words.rstrip()} {reason}"


def _kind_of(reason: str, words: dict[_T, str]) -> _T | None:
    return next((kind for kind, start in words.items() if reason.startswith(start)), None)


def decode_register(data: bytes) -> Register:
    """Decode a register."""
    read = _read(data, _Register, MAX_REGISTER, "register")
    reasons, read.drained = read.drained, {}
    register = _convert(read, Register, "register")
    trouble = _kind_of(read.reason, _TROUBLE_WORDS) or (
        Restart.UNREACHABLE if _UNREACHABLE_WORDS in read.reason else None
    )
    if reasons or trouble:
        drained = {
            name: Exclusion(reason=reason, kind=_kind_of(reason, _DRAIN_WORDS) or DrainKind.REQUEST)
            for name, reason in reasons.items()
        }
        register = replace(register, drained=drained, trouble=None if register.closed else trouble)
    if len({register.round > 0, bool(register.round_id), register.world > 0}) > 1:
        raise RendezvousStateError(
            f"The register in the backend contradicts itself: round {register.round}, round id '{register.round_id}', "
            f"world {register.world}."
        )
    return register


def encode_record(record: Record) -> bytes:
    """Encode a node's record."""
    attrs = _of_hooks(record.attrs)
    if record.minor:
        attrs[OWN_ATTRIBUTE] = str(record.minor)
    if record.tls:
        attrs[f"{OWN_ATTRIBUTE}.tls"] = "true"
    if record.lags:
        attrs[f"{OWN_ATTRIBUTE}.lags"] = "true"
    if record.report != NO_REPORT:
        for name, value in msgspec.json.decode(_encode_report(record.report)).items():
            if value not in (_STORED_DEFAULTS[name], []):
                attrs[f"{OWN_ATTRIBUTE}.{name}"] = msgspec.json.encode(value).decode()
    return _encode(replace(record, attrs=attrs), _Record, MAX_RECORD, "record")


def _encode_report(report: Report) -> bytes:
    evidence, kind = _STORED_EVIDENCE[report.evidence]
    return _encode(report, _Report, MAX_RECORD, "report", evidence=evidence, kind=kind)


def _decode_report(data: bytes) -> Report:
    """A kind that this node does not know is ignored."""
    read = _read(data, _Report, MAX_RECORD, "report")
    read.evidence = _READ_EVIDENCE.get((read.evidence, read.kind), _READ_EVIDENCE[read.evidence, ""])
    return _convert(read, Report, "report")


def decode_record(data: bytes) -> Record:
    """Decode a node's record."""
    record = _decode(data, _Record, Record, MAX_RECORD, "record of a node")
    minor, prefix = record.attrs.get(OWN_ATTRIBUTE, ""), f"{OWN_ATTRIBUTE}."
    fields = {
        key.removeprefix(prefix): msgspec.Raw(text) for key, text in record.attrs.items() if key.startswith(prefix)
    }
    report, tls, lags = NO_REPORT, fields.pop("tls", None) is not None, fields.pop("lags", None) is not None
    if fields:
        with suppress(RendezvousStateError):  # the node can take part without it
            report = _decode_report(msgspec.json.encode(fields))
    version = int(minor) if minor.isdecimal() else 0
    if report.failure and version < Ability.REPORTS_EVIDENCE:
        failure = read_failure(report.failure)
        report = replace(report, evidence=failure.evidence, symptom=failure.symptom)
    elif (
        report.failure
        and version < Ability.REPORTS_ERROR_KIND
        and _STORED_EVIDENCE[told := read_failure(report.failure).evidence][1]
    ):
        report = replace(report, evidence=told)  # a kind that this node could not store
    return replace(record, attrs=_of_hooks(record.attrs), minor=version, tls=tls, lags=lags, report=report)


def read_failure(text: str) -> WorkerFailure:
    """Judge a failure that an older node, or a program, has described only in words."""
    found = _FAILURE.fullmatch(text)
    if found is None or found["error"] is not None:
        error = found["error"] if found else text
        return WorkerFailure(text=text, evidence=judge_words(error), symptom=error)
    if found["vague"]:
        evidence = Evidence.ABORTED if found["vague"] == "ABRT" else Evidence.UNEXPLAINED
    else:
        evidence = judge_status(int(found["status"][:9]))
    return WorkerFailure(text=text, evidence=evidence, symptom=text)


def _of_hooks(attrs: dict[str, str]) -> dict[str, str]:
    return {key: text for key, text in attrs.items() if key.partition(".")[0] != OWN_ATTRIBUTE}


def encode_page(page: Page) -> bytes:
    """Encode a page of members."""
    return _encode(page, _Page, MAX_PAGE, "page of members")


def decode_page(data: bytes) -> Page:
    """Decode a page of members."""
    return _decode(data, _Page, Page, MAX_PAGE, "page of members")
