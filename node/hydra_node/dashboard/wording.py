"""Adapt messages that were written for the command line to a page, whose reader can pass no flag."""

import re

_QUOTED = re.compile(r"""(?<!\w)('[^'\n]*'|"[^"\n]*")""")
_TERMINAL = r"(?:(?<![\w-])--[a-z]|hydra-node )"
_ASIDE = re.compile(rf" \([^()\n]*{_TERMINAL}[^()\n]*\)")
_ADVICE = re.compile(rf"[;.] (?:(?![;.] ).)*{_TERMINAL}(?:(?![;.] ).)*")
_ENDING = re.compile(rf"(?:^|[,:] )(?:(?![,:] ).)*?{_TERMINAL}.*", re.MULTILINE)


def without_flags(message: str) -> str:
    """Remove the parentheses and clauses of a message that name a flag or a command. Quoted texts stay as they are."""
    # A quotation is somebody's data, such as a sentence with a dash. Its characters are masked for the search.
    masked = _QUOTED.sub(lambda found: "_" * len(found[0]), message)
    for pattern in (_ASIDE, _ADVICE, _ENDING):
        for start, end in reversed([found.span() for found in pattern.finditer(masked)]):
            message, masked = message[:start] + message[end:], masked[:start] + masked[end:]
    return message
