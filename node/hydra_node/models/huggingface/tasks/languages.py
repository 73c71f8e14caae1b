"""Tell a multilingual translator its languages. By default, its tokenizer would mark every text as English."""

import difflib
from typing import Any

from hydra_node.datasets.columns import abbreviate
from hydra_node.models.options import InvalidRequestError, Note, TrainingOptions


def set_languages(tokenizer: Any, options: TrainingOptions, note: Note) -> None:
    """Set the languages of a tokenizer that marks them, as those of NLLB, M2M100 and mBART do.

    Raises:
        InvalidRequestError: A language is missing or unknown, or the tokenizer has no use for one.
    """
    if not hasattr(tokenizer, "set_tgt_lang_special_tokens"):
        if options.names_languages:
            raise InvalidRequestError(
                "this model's tokenizer marks no languages", remedy="omit --source-language and --target-language"
            )
        return
    added = tokenizer.get_added_vocab().keys() - tokenizer.special_tokens_map.values()
    codes = sorted(getattr(tokenizer, "lang_code_to_id", added))
    # The source language has a default. Only a saved target language shows that someone has chosen them.
    saved_source = tokenizer.src_lang if tokenizer.tgt_lang else None
    source = options.source_language or saved_source
    target = options.target_language or tokenizer.tgt_lang
    for language in (source, target):
        if language not in codes:
            similar = difflib.get_close_matches(language or "", codes, cutoff=0.4)
            raise InvalidRequestError(
                f"this model has no language {language!r}" if language else "this model must be told both languages",
                expected=f"codes such as {abbreviate(similar or codes)}",
                remedy="name them with --source-language and --target-language",
            )
    tokenizer.src_lang = source
    tokenizer.tgt_lang = target
    note(f"translating from {source} to {target} (see --source-language and --target-language)")


def require_target_code(tokenizer: Any, source: str) -> None:
    """Raise InvalidRequestError if an OPUS-MT model for several languages is not told one by the `source` text."""
    codes = tuple(getattr(tokenizer, "supported_language_codes", ()))
    if len(codes) > 1 and not source.startswith(codes):
        raise InvalidRequestError(
            "this model translates into several languages, and the text names none",
            expected=f"one of {abbreviate(codes)}",
            remedy="begin each source text with the code of its target language",
        )
