"""Identify the language of a text, with exactly the same result on every machine.

The language decides which checks may judge a text, so validators must agree on it. The model is py3langid's naive Bayes
classifier of byte sequences (Lui and Baldwin 2012). Its weights are added here as integers, because the library's own
floating-point sums depend on the processor.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hydra_node.errors import HydraError

ENGLISH = "en"
NO_LANGUAGE = "zxx"
"""The ISO 639 code for "no linguistic content", which `identify` returns for a text such as random letters."""
_READ_CHARACTERS = 200
_NAT = 512  # steps of a log-likelihood; every float16 weight of the model is a whole number of them
_CLEAR_LEAD = 30 * _NAT  # dialects and close relatives seldom lead by this much
_CONTEXT = 12 * _NAT  # the weight of the other texts of a submission, which decides for texts of a few words
_LEAST_SHARE = 0.1  # of a reference, for a further language to count as one of its own


def check_codes(codes: Sequence[str]) -> None:
    """Raise HydraError unless each of the ISO 639 `codes` names a language that the language identifier knows."""
    for code in codes:
        known = sorted(set(_codes()) - {NO_LANGUAGE})
        if code not in known:
            raise HydraError(
                f"cannot recognize the language {code!r}",
                expected=f"one of the ISO 639 codes {' '.join(known)}",
                remedy="for any other language, pass --language-model none and invite its speakers",
            )


def languages_of(texts: Sequence[str]) -> tuple[str, ...]:
    """Return the ISO 639 codes of the languages in which one or more `texts` are written, the main language first.

    A further language is listed only if at least a tenth of the texts are clearly written in it.
    """
    likelihoods = _log_likelihoods(texts)
    chosen = [int(np.bincount(likelihoods.argmax(axis=1)).argmax())]
    while True:
        explained = likelihoods[:, chosen].max(axis=1)
        unexplained = likelihoods[likelihoods.max(axis=1) > explained + _CLEAR_LEAD]
        votes = np.bincount(unexplained.argmax(axis=1), minlength=1)
        if votes.max() < _LEAST_SHARE * len(texts):
            return tuple(_codes()[column] for column in chosen)
        chosen.append(int(votes.argmax()))


def identify(texts: Sequence[str], candidates: Sequence[str]) -> NDArray[np.object_]:
    """Return the ISO 639 code of the language of each text of one submission, as an array of shape (n,).

    The texts are judged together: a language in which many of them are written becomes likelier for the others.

    Args:
        texts: At least one text.
        candidates: The campaign's languages, the main one first. Codes that the identifier does not know are ignored.

    Returns:
        For each text, one of the `candidates`, or `NO_LANGUAGE` for gibberish. A text in any other language gets the
        main language's code. Validators skip some checks for some languages, and a cheat must not escape those checks
        by writing in an unexpected one.
    """
    likelihoods = _log_likelihoods(texts)
    votes = np.bincount(likelihoods.argmax(axis=1), minlength=len(_codes()))
    likelihoods += _CONTEXT * votes // votes.max()

    codes = np.array([code for code in (*candidates, NO_LANGUAGE) if code in _codes()], object)
    among_candidates = likelihoods[:, [_codes().index(code) for code in codes]]
    main, best = among_candidates[:, 0], among_candidates.max(axis=1)
    # Spanish often scores a little higher as Galician. So a candidate need not win, but must come most of the way.
    is_near_the_winner = 3 * (best - main) > 2 * (likelihoods.max(axis=1) - main)
    return codes[np.where(is_near_the_winner, among_candidates.argmax(axis=1), 0)]


def _log_likelihoods(texts: Sequence[str]) -> NDArray[np.int64]:
    """Return how well each of `_codes` explains each text, (n, languages)."""
    from py3langid.langid import visit_counts

    model = _model()
    by_script = np.zeros((len(texts), len(model.nb_classes)), np.int64)
    for place, text in enumerate(texts):
        encoded = f" {text[:_READ_CHARACTERS].lower()} ".encode()
        features = visit_counts(model.tk_nextmove, _row_offsets(), model.tk_output, encoded) or ()
        by_script[place] = (model.nb_ptc[list(features)].astype(np.float64) * _NAT).astype(np.int64).sum(axis=0)
    # Serbian and Uzbek have a column for each of their scripts.
    columns = np.array(model.nb_classes)
    return np.column_stack([by_script[:, columns == code].max(axis=1) for code in _codes()])


@functools.cache
def _codes() -> tuple[str, ...]:
    """Return the known languages. A tie, as for a text without letters, goes to the first."""
    return tuple(dict.fromkeys([ENGLISH, *_model().nb_classes]))


@functools.cache
def _row_offsets() -> list[int]:
    """Return where the 256 transitions of each state of the model's automaton begin."""
    return [256 * row for row in _model().tk_row]


@functools.cache
def _model() -> Any:
    from py3langid.langid import MODEL_FILE, LanguageIdentifier

    return LanguageIdentifier.from_model_file(MODEL_FILE)
