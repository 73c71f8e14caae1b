"""Recognize languages in the names of columns, and word the instruction with which a model learns to translate."""

import re
from collections.abc import Sequence
from functools import cache

from hydra_node.datasets.columns import Column, with_role

_FILLERS = {"text", "sentence", "sentences", "sent", "translation", "source", "src", "target", "tgt", "trg"}
_OTHER_NAMES = {
    "bengali": "bn",
    "farsi": "fa",
    "kiswahili": "sw",
    "luganda": "lg",
    "mandarin": "zh",
    "maori": "mi",
    "sesotho": "st",
}
_CODE = re.compile(r"([a-z]{2,3})(?: ([a-z]{2}|latn|arab|cyrl|deva|hans|hant|beng|ethi|jpan|hang|thai|grek|hebr))?")


def language_of(name: str) -> str:
    """Return the English name of the language that a column's name states, or "" if it states none.

    The name may be such as "German", "de", "deu_Latn", "text_de" or "translation.de".
    """
    words = re.split(r"[\s_-]+", name.rpartition(".")[2].strip())
    written = " ".join(word for word in words if word.lower() not in _FILLERS)
    by_code, by_name = _tables()
    coded = ""
    if code := _CODE.fullmatch(written.lower()):
        coded = by_code.get(f"{code[1]}_{code[2]}") or by_code.get(code[1], "")
    named = by_name.get(written.casefold(), "")
    return (named or coded) if written.istitle() else (coded or named)  # "Ga" is not "ga", which is Irish


@cache
def _tables() -> tuple[dict[str, str], dict[str, str]]:
    """Return the English names of the languages that Unicode's CLDR knows, by their codes and by their names."""
    import babel.core  # most data has no need of its tables

    by_code = {code.lower(): name for code, name in babel.Locale("en").languages.items()}
    aliases = {
        alias: by_code[code] for alias, code in babel.core.get_global("language_aliases").items() if code in by_code
    }
    by_name = {name.casefold().replace("-", " "): name for name in by_code.values()}
    return aliases | by_code, by_name | {name: by_code[code] for name, code in _OTHER_NAMES.items()}


def direction(columns: Sequence[Column]) -> str:
    """Return words such as "from German to English" if the `columns` are those of a translator, and otherwise ""."""
    source, target = (
        next((each.language for each in with_role(columns, role) if each.language), "")
        for role in ("prompt", "completion")
    )
    return f"from {source} to {target}" if source and target else ""


def instruction(columns: Sequence[Column]) -> str:
    """Return what precedes each text that a translator reads, or "" if the `columns` are not those of a translator.

    Exports depend on these words, since their models have learned them.
    """
    return f"Translate {words}:\n\n" if (words := direction(columns)) else ""
