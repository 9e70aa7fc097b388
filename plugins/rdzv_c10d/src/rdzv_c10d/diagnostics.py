"""The checks of ``rdzv doctor`` for a TCPStore."""

from __future__ import annotations

from rdzv_core.backend import Finding
from rdzv_core.kit.limits import MORE_FILES, raise_file_limit

from .hosted import files_of_host
from .source import Source


def examine_store(source: Source, nodes: int) -> tuple[Finding, ...]:
    """Say who hosts the store, and whether this machine could serve so many nodes."""
    if source.hosts:
        text = "No other node hosts the store, so this one does during the check, as it would for a job."
    else:
        text = "Another process hosts the store."
    findings = [Finding(level="ok", check="server", text=text)]

    limit = raise_file_limit()  # a host increases its limit of open files as far as it may; this is the result
    needed = files_of_host(nodes)
    if limit < needed:
        text = f"The host of a store for {nodes} nodes can need {needed} open files; this node's limit is {limit}."
        findings.append(Finding(level="warning", check="files", text=text, advice=MORE_FILES))
    return tuple(findings)
