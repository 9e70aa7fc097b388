"""Masks tokens and keys in free text, such as the exception of a worker.

A name says that its value is a secret. Programs that train models also have tokens and keys that are none, so the
value counts too. Each pattern reads the text once: an error may have megabytes.
"""

from __future__ import annotations

import re

MASK = "***"

_NAME = re.compile(
    r"""(?<![\w.-])(?P<name>[\w.-]+)
    (?: (?P<equals>(?:\\?["']\]?)?[ ]{0,3}(?:=>|=(?!=)|%3D)[ ]{0,3})
      | (?P<field>\\?["'][ ]{0,3}:\s{0,3})
      | (?P<colon>:[ \t]{0,3})
      | (?P<blank>[ \t]+|\\?["'],[ ]?)  # also in a list of arguments
    )""",
    re.VERBOSE,
)
_VALUE = re.compile(
    r"""(?:b?(?P<quote>\\?["']))?
    (?P<scheme>(?i:bearer|basic|token)[ ]+)?
    (?P<value>(?(quote)(?:(?!(?P=quote))(?:\\.|.))+|[^\s,&;"'`<>()\[\]{}\\]+))""",
    re.VERBOSE,
)
_SECRET_NAME = re.compile(
    r"(?:password|passwd|passphrase|secret|credentials?|authorization|cookie|_(?:pwd|pass|pat|jwt)"
    r"|(?:api|access|secret|private|account|auth|app|client|license|master|subscription|signing|encryption|storage"
    r"|wandb|run)_?key(?:_?id)?)$"
)
_SECRET_VARIABLE = re.compile(r"[A-Z0-9_]+_KEY")
_DOUBTFUL_NAME = re.compile(r"(?:signature|(?:^|_)(?:sig|auth|jwt))$")
_TOKEN_OF_A_MODEL = re.compile(
    r"(?:^|_)(?:pad|padding|[bes]o[sdt]|unk|sep|cls|mask|stop|start|end|next|last|first|new|special|image|video|audio"
    r"|per|max|min|num|n)_?token$"
)
_NO_SECRET = re.compile(r"(?i:none|null|nil|true|false)\.?|-?[0-9.]{1,5}|\W+|<[^<>]{1,30}>|\[[A-Z]{1,10}\]")
_WORD = re.compile(r"[A-Za-z]?[a-z]{1,11}[.:!?`]*")
_PROSE = re.compile(
    r"(?:-.*|is|was|or|and|to|in|of|on|for|with|if|must|not|has|needs|requires|cannot|option|flag|argument|tokens?"
    r"|auth|authentication|authorization|scheme|header|prefix|credentials|realm=?|error=?)[.:]?",
    re.IGNORECASE,
)
_KNOWN_FORM = re.compile(
    r"(?<![\w-])(?:(?:hf|gh[pousr])_[A-Za-z0-9]{20,}|(?:github_pat_|glpat-|sk-|xox[abps]-|ya29\.|AIza)[\w-]{20,}"
    r"|A[KS]IA[A-Z0-9]{16}|eyJ[\w-]{10,}\.[\w.-]{10,})"
)
"""Tokens of Hugging Face, GitHub, GitLab, OpenAI, Slack, Google and AWS, and JSON Web Tokens: they need no name."""

_LONGEST_NAME = 60
_SHORTEST_RANDOM, _LONGEST_WORD = 8, 20


def mask_tokens(text: str) -> str:
    """Replace the values of names such as ``HF_TOKEN``, ``api_key``, ``--token`` and ``Bearer``."""
    parts, done = [], 0
    for named in _NAME.finditer(text):
        if named.end() <= done or not _may_name_a_secret(named):
            continue
        found = _VALUE.match(text, named.end())
        if found and _is_secret(named, found):
            parts += [text[done : found.start("value")], MASK]
            done = found.end()
    return _KNOWN_FORM.sub(MASK, "".join([*parts, text[done:]]))


def _snake_case(named: re.Match[str]) -> str:
    return re.sub(r"[.-]|(?<=[a-z])(?=[A-Z])", "_", named["name"][-_LONGEST_NAME:].strip("-")).lower()


def _may_name_a_secret(named: re.Match[str]) -> bool:
    if named["blank"] and not named["name"].startswith("--"):
        return named["name"].lower() == "bearer" and named["blank"].isspace()
    name = _snake_case(named)
    if name.endswith("token"):
        return not _TOKEN_OF_A_MODEL.search(name)
    return bool(_SECRET_NAME.search(name) or _DOUBTFUL_NAME.search(name) or _SECRET_VARIABLE.fullmatch(named["name"]))


def _is_secret(named: re.Match[str], found: re.Match[str]) -> bool:
    name, value = _snake_case(named), found["value"]
    if _NO_SECRET.fullmatch(value):
        return False
    if named["blank"] or found["scheme"]:
        return not (len(value) < _LONGEST_WORD and _PROSE.fullmatch(value))
    is_in_query = named.string[max(0, named.start() - 1) : named.start()] in ("?", "&")
    is_doubtful = (name == "token" and named["colon"]) or (
        name.partition("_")[0] != "x" and _DOUBTFUL_NAME.search(name)
    )
    if is_doubtful and not is_in_query:
        has_digit = any(map(str.isdigit, value))
        return len(value) >= (_SHORTEST_RANDOM if has_digit else _LONGEST_WORD) and " " not in value
    return not (named["colon"] and not found["quote"] and _WORD.fullmatch(value))
