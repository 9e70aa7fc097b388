"""Helps the checks to say what they have found."""

from __future__ import annotations

from rdzv_core.backend import Finding


def warn_if(is_bad: bool, check: str, text: str, advice: str) -> Finding:
    """A warning with advice if ``is_bad``, else a finding that all is well."""
    if is_bad:
        return Finding(level="warning", check=check, text=text, advice=advice)
    return Finding(level="ok", check=check, text=text)


def duration(seconds: float) -> str:
    """Show a measured time in seconds or milliseconds."""
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.1f} ms"
