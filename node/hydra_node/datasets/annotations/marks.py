"""Find the marks in a transcript that stand for no spoken words, such as "[laughs]", "<unk>" and "xxx".

A model that is trained on them learns to write their letters. But brackets also hold real speech: a phonetic
transcription, the restored end of a word, or an aside in a sentence that is read aloud. Those stay.
"""

import re

_PHONETIC = "\u0250-\u036f\u1d00-\u1dbfŋθβχðæ"
_NOTE = rf"[^\[\](){{}}{_PHONETIC}]{{1,60}}"
_EVENT = (
    r"laugh\w*|cough\w*|sigh\w*|noise|music|applause|pause|silence|breath\w*|inaudible|unintelligible|unclear"
    r"|rires?|risas?|risos?|lacht|x+|\?+|\.+|-+|…|\d*\.\d+"
)
_MARK = re.compile(
    rf"(?<!\w)(?:\[{_NOTE}\]|\{{{_NOTE}\}}|\(\((?:{_NOTE})?\)\)|\((?:{_EVENT})\)|<<?(?a:[a-z][\w:/-]{{0,30}})>>?"
    r"|x{3,8}|%ignore%|%junk%|&=[\w:]++|ipu_\d++)(?!\w)|(?<![\w*?])(?:\*{3,}+|(?<!\S)\?{3,}+)(?!\w)|[♪♫]"
    r"|\A[^\w\s]\W*+\Z",
    re.IGNORECASE,
)
# DoReCo and conversation analysis put a label around words that are spoken, as in "<<fs>wa>".
_LABELED = re.compile(r"(<<[a-z][a-z ]{0,30}>)([^<>]++)>")


def find(text: str) -> list[str]:
    """Return the marks in a transcript."""
    return [label for label, _ in _LABELED.findall(text)] + _MARK.findall(_without_labels(text))


def blank(text: str) -> str:
    """Return a transcript with as many spaces in place of each mark as the mark has characters."""
    return _MARK.sub(lambda mark: " " * len(mark[0]), _without_labels(text))


def _without_labels(text: str) -> str:
    return _LABELED.sub(lambda found: f"{' ' * len(found[1])}{found[2]} ", text)


def remove(text: str) -> str:
    """Return a transcript without its marks, or "" if it has nothing else but punctuation."""
    rest = " ".join(blank(text).split())
    return rest if any(map(str.isalnum, rest)) else ""
