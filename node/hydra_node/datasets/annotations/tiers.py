"""Tell which tiers of a recording hold what is said, and who says it.

No format states that. A file may have a transcript, translations, glosses and notes for each speaker, under whatever
names its project chose. But those names follow a few traditions, such as Toolbox's `tx@Ann` and `ft@Ann`, FLEx's
`A_phrase-txt-xyz` and an aligner's `Ann - words`. So each tier gets a `TierRole` from the words in its name and type,
and the tiers of the most promising role are taken. The times then check the guess: speakers take turns, whereas a text
and its translation run side by side. If two of the tiers do that, only the user can choose.
"""

import re
import statistics
import unicodedata
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from fnmatch import fnmatchcase
from itertools import combinations, product

from hydra_node.datasets.annotations import Segment, Tier, cutting, drafts


class TierRole(Enum):
    """What a tier holds, as far as its name, its type and its texts tell."""

    TRANSLATION = auto()
    ANALYSIS = auto()
    """Numbers, notes, glosses, sounds, gestures, or a machine's draft."""
    WORDS = auto()
    """Single words, each with its own times."""
    LANGUAGE = auto()
    """It is named after a language into which people often translate, but which they may also speak."""
    TRANSCRIPT = auto()
    UNKNOWN = auto()
    """Its name says nothing. Often it is that of a speaker."""


_SPOKEN_ROLES = (TierRole.TRANSCRIPT, TierRole.WORDS, TierRole.LANGUAGE)


class UnclearTiersError(ValueError):
    """It is unclear which of the tiers with these `names` hold the transcript."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = list(dict.fromkeys(names))
        super().__init__(f"cannot tell which of the tiers {self.names} is the transcript")


OVERLAP_MARK = "+"
"""Ends the name of a tier that continues another with the segments that would overlap there, which ELAN forbids."""

# An abbreviation counts only in lower case, where it could also be the initials of a speaker.
_NAMES = {
    TierRole.TRANSLATION: r"(?i:\w*translat\w*|transl|ft|free|tradu[cçkz]\w*|[uü]e?bersetzung\w*|vertaling|перевод\w*"
    r"|terjemahan|tafsiri|\w*[翻英][译譯訳]\w*|literal|meaning|gloss\w*|glos[ae]s?|gls|trad)"
    r"|ft[a-z]{1,3}|f[egn]|lt[egr]?|lit|t[fln]|xe",
    TierRole.ANALYSIS: r"(?i:ref|references?|segnum|numbers?|notes?|notas?|comm?ent\w*|remarks?|title|paragraph"
    r"|interlinear|morph\w*|lemmas?|lexemes?|pos|syll\w*|phones?|phonemes?|tones?|gest\w*|gaze|markers?|topics?"
    r"|lang|language|silences|noises?|events?|background|drafts?|confidence|prompts?|stimul\w*|questions?"
    r"|activity|meta|phonetization)|KAN|MAS|id|nt|mb|mp|ge|gn|gl|gr|ps|ph|lx|cf|dt|msa|hn|punct",
    TierRole.WORDS: r"(?i:words?|wörter|mots?|palabras?|tokens?)|wd|ORT",
    TierRole.LANGUAGE: r"(?i:english|anglais|ingl[eéê]s|french|fran[cç]ais|spanish|espa[nñ]ol|castellano|portugu[eê]se?"
    r"|german|deutsch|russian|chinese|mandarin|japanese|arabic|hindi|nepali|indonesian?|malay|swahili|pisin|bislama"
    r"|eng|spa|fra|rus)|en|fr|fre|es|pt|por|de|deu|ger|ru|zh|cmn|zho|ja|ar|it|nl|ind",
    TierRole.TRANSCRIPT: r"(?i:transcri\w*|transkrip\w*|транскрипц\w*|tx|txt|text[eo]?|orth\w*|ortogra\w*|utterances?"
    r"|utt|sentences?|phrases?|speech|spch|ipus?|vernacular|baseline|frases?|äußerung\w*|句子)|ts|trs|po",
}
_FILLERS = re.compile(
    r"(?i:default|lt|tier|annotations?|intervals?|segments?|ipa|phonetic|phonemic|trans|tokenization)|MAU"
)
_SOMEBODY = re.compile(r"(?:speaker|spk|sprecher|locuteur|hablante|participant)[ _-]?\w{1,3}|interviewe[er]", re.I)
_DETECTED = re.compile(r"sounding|silent|(?:non-?)?speech|SPEAKER_\d+")
_NOBODY = re.compile(r"\W*|unknown|unspecified|nobody|none|n/a", re.I)
_WORD = re.compile(r"[^\W\d_]+")
_HUMP = re.compile(r"(?<=[a-z]{2})(?=[A-Z])")
_WRITING_SYSTEM = re.compile(r"(?<=-txt)-.*")  # FLEx ends a name with a language's code, which can be any three letters
_SERIAL = re.compile(r"\S*\d\d\S*|\S*[._-]\d+|\d+|.* 0\d+")
_BELOW_WORDS = re.compile(r"(?<![a-z])(?:morph[a-z]*|mb|lemmas?|lexemes?|syll[a-z]*)(?![a-z])", re.I)
_AFFIX = re.compile(r"[-=]\w\S*|\S*\w[-=]|=")
_MIN_AFFIXES, _AFFIX_SHARE = 3, 0.25  # of a tier's words. Those that a speaker breaks off are far fewer.
_PHONE_SECONDS, _WORD_SECONDS = 0.2, 0.6
_MANY = 20  # segments, whose lengths then show what they are
_MOST = 0.8
_FEW_LABELS = 4  # different texts among many segments, which then classify the speech and do not spell it
_SAME_SECONDS = 0.05


def role_of_name(name: str) -> TierRole:
    """Return what a tier holds according to its name, or to the name of its type."""
    words = _WORD.findall(_HUMP.sub(" ", _description(name)))
    if name.endswith("-lt"):  # ELAN's suffix for a type
        words = words[:-1]
    roles = [role for role, pattern in _NAMES.items() if any(re.fullmatch(pattern, word) for word in words)]
    if roles == [TierRole.LANGUAGE, TierRole.TRANSCRIPT] and "transcri" in name.lower():
        return TierRole.TRANSCRIPT
    return next(iter(roles), TierRole.UNKNOWN)


def role_of(tier: Tier) -> TierRole:
    """Return what a tier holds, by its name, or else by its type. Its texts can show that it is no transcript."""
    # Files of Hydra 0.7 have a type that is named like the tier of drafts. Renaming the tier accepts those too.
    kind = "" if tier.kind in (drafts.TIER, drafts.ACCEPTED_TIER) else tier.kind
    named, typed = role_of_name(tier.name), role_of_name(kind)
    is_decided_by_type = typed is TierRole.TRANSLATION or (_BELOW_WORDS.search(kind) and named in _SPOKEN_ROLES)
    role = typed if named is TierRole.UNKNOWN or is_decided_by_type else named
    filled = spoken(tier)
    if role in (TierRole.TRANSLATION, TierRole.ANALYSIS) or not filled:
        return role
    if _are_morphemes(filled):
        return TierRole.ANALYSIS
    is_brief = _usual_seconds(filled) < _PHONE_SECONDS and statistics.median(len(each.text) for each in filled) <= 3
    # A name such as `phrase` is also given to the tier that numbers the phrases, or that classifies them.
    is_plain = re.search("transcri|tx|text|subtitles", tier.name, re.I)
    are_labels = tier.has_vocabulary or (len(filled) >= _MANY and len({each.text for each in filled}) <= _FEW_LABELS)
    if not is_plain and (are_labels or _are_numbers(filled) or (role is TierRole.UNKNOWN and is_brief)):
        return TierRole.ANALYSIS
    return role


def speaker_in(name: str) -> str:
    """Return the speaker in a tier's name, such as "Ann" in "tx@Ann", "Ann - words" or "Ann", or else ""."""
    if "@" in name:
        return as_speaker(name.partition("@")[2])

    def without_role(word: re.Match[str]) -> str:
        is_known = _FILLERS.fullmatch(word[0]) or any(re.fullmatch(each, word[0]) for each in _NAMES.values())
        return "" if is_known else word[0]

    return as_speaker(_WORD.sub(without_role, _description(name)).strip(" _-.:()[]"))


def as_speaker(name: str) -> str:
    """Return a participant's name, or "" if it is a placeholder such as "unknown" or FLEx's "***"."""
    return "" if _NOBODY.fullmatch(name.strip()) else name.strip()


def is_named(name: str, wanted: str) -> bool:
    """Return whether a tier's `name` is the one that a user wants: in full, before its "@", or as a pattern with *."""
    name, wanted = (unicodedata.normalize("NFC", each).strip().casefold() for each in (name, wanted))
    spellings = (name, name.partition("@")[0], name.rstrip(OVERLAP_MARK))
    return wanted in spellings or ("*" in wanted and fnmatchcase(name, wanted))


def select(tiers: Sequence[Tier], wanted: Sequence[str]) -> list[Tier]:
    """Return the tiers that a user has named, or whose type the user has named.

    A translation is returned only if it is called by its own name, and not for its type or for a pattern. Nor are
    Hydra's drafts returned for their type.
    """
    plain = [tier for tier in tiers if role_of(tier) is not TierRole.TRANSLATION]
    typed = [tier for tier in plain if tier.kind and not tier.name.startswith((drafts.TIER, drafts.ACCEPTED_TIER))]
    found: set[int] = set()
    for each in wanted:
        by_name = [tier for tier in (plain if "*" in each else tiers) if is_named(tier.name, each)]
        found.update(map(id, by_name or [tier for tier in typed if is_named(tier.kind, each)]))
    return [tier for tier in tiers if id(tier) in found and spoken(tier)]


def choose(tiers: Sequence[Tier]) -> list[Tier]:
    """Return the tiers of one recording that hold its transcript. There are none if it has not been transcribed.

    Raises:
        UnclearTiersError: Several tiers could be the transcript of the same speech, or one could be a translation.
    """
    roles = [(tier, role_of(tier)) for tier in tiers]
    transcripts, unknown, words, languages = (
        [tier for tier, role in roles if role is wanted and spoken(tier)]
        for wanted in (TierRole.TRANSCRIPT, TierRole.UNKNOWN, TierRole.WORDS, TierRole.LANGUAGE)
    )
    if not transcripts:
        # Beside a transcript that is still empty, a tier of unknown purpose may well be the translation.
        awaits_text = any(role is TierRole.TRANSCRIPT for _, role in roles)
        is_confirmed = bool(words) and all(_shares_words(tier, words) for tier in unknown)
        if not is_confirmed and (languages or (unknown and (awaits_text or words))):
            raise UnclearTiersError(tier.name for tier in (*unknown, *words, *languages))
    found = transcripts or unknown or words
    chosen = [tier for place, tier in enumerate(found) if not any(_is_copy(tier, each) for each in found[:place])]
    # Projects give a type such as "text" to any tier, so a type alone does not outweigh a tier beside it.
    typed = [tier for tier in transcripts if role_of_name(tier.name) is TierRole.UNKNOWN]
    pairs = [*combinations(chosen, 2), *product(unknown, typed)]
    if rivals := [tier.name for pair in pairs if are_rivals(*pair) for tier in pair]:
        raise UnclearTiersError(rivals)
    return chosen


def spoken(tier: Tier) -> list[Segment]:
    """Return the segments of a tier that are neither empty, nor pauses, nor left over from a detector of speech."""
    filled = [each for each in tier.segments if each.text and not cutting.is_pause(each.text)]
    rest = [each for each in filled if not _DETECTED.fullmatch(each.text)]
    # Somebody may also say "silent", but not all the time.
    return rest if len(filled) - len(rest) >= max(2, len(filled) / 4) else filled


def has_single_words(tier: Tier) -> bool:
    """Return whether a tier's segments are words of running speech, and too short to be trained on one by one."""
    filled = spoken(tier)
    are_single = sum(" " not in each.text for each in filled) > _MOST * len(filled)
    is_evident = role_of(tier) is TierRole.WORDS or len(filled) >= _MANY
    return are_single and is_evident and _usual_seconds(filled) < _WORD_SECONDS


def run_together(first: Tier, second: Tier) -> bool:
    """Return whether two tiers seem to describe the same speech, since one lies mostly within the other."""
    ours, theirs = spoken(first), spoken(second)
    if not (ours and theirs):
        return False
    shared = same = 0.0
    here = there = 0
    while here < len(ours) and there < len(theirs):
        one, other = ours[here], theirs[there]
        overlap = max(0, min(one.end, other.end) - max(one.start, other.start))
        shared += overlap
        if max(abs(one.start - other.start), abs(one.end - other.end)) < _SAME_SECONDS:
            same += overlap
        here, there = (here + 1, there) if one.end < other.end else (here, there + 1)
    # A listener's "mhm" also lies within the speaker's turns, but does not start and end with them.
    are_two_people = _has_own_speaker(first) and _has_own_speaker(second) and ours[0].speaker != theirs[0].speaker
    shorter = min(sum(each.end - each.start for each in segments) for segments in (ours, theirs))
    return (same if are_two_people else shared) > shorter / 2


def are_rivals(first: Tier, second: Tier) -> bool:
    """Return whether only one of two tiers can be the transcript, because both describe the same speech."""
    return run_together(first, second) and not _are_lanes(first, second)


def _is_copy(tier: Tier, original: Tier) -> bool:
    """Return whether a tier only repeats another under a new name, so that there is nothing to choose."""
    texts, originals = ([segment.text for segment in spoken(each)] for each in (tier, original))
    return tier.name != original.name and texts == originals and run_together(tier, original)


def _are_lanes(first: Tier, second: Tier) -> bool:
    """Return whether two tiers are one, which has been divided so that its segments do not overlap."""
    return first.name != second.name and first.name.rstrip(OVERLAP_MARK) == second.name.rstrip(OVERLAP_MARK)


def _are_morphemes(segments: Sequence[Segment]) -> bool:
    """Return whether a tier's texts are divided as in an interlinear gloss, such as "walk -ed"."""
    words = [word for each in segments for word in each.text.split()]
    affixes = sum(bool(_AFFIX.fullmatch(word[:100])) for word in words)
    return affixes >= max(_MIN_AFFIXES, _AFFIX_SHARE * len(words))


def _are_numbers(segments: Sequence[Segment]) -> bool:
    """Return whether a tier's texts are IDs, such as "story.012"."""
    return sum(bool(_SERIAL.fullmatch(text[:100])) for text in {each.text for each in segments}) > _MOST * len(segments)


def _has_own_speaker(tier: Tier) -> bool:
    """Return whether a tier's speaker is stated, and not only guessed from its name."""
    speaker = tier.segments[0].speaker
    is_stated = tier.has_participant or "@" in tier.name or bool(_SOMEBODY.fullmatch(speaker))
    return bool(speaker) and (is_stated or speaker != speaker_in(tier.name) or role_of(tier) is TierRole.WORDS)


def _shares_words(tier: Tier, word_tiers: Iterable[Tier]) -> bool:
    known = {word for each in word_tiers for segment in each.segments for word in _WORD.findall(segment.text.lower())}
    own = [word for segment in tier.segments for word in _WORD.findall(segment.text.lower())]
    return sum(word in known for word in own) > _MOST * len(own)


def _description(name: str) -> str:
    return _WRITING_SYSTEM.sub("", unicodedata.normalize("NFC", name[:200]).partition("@")[0])


def _usual_seconds(segments: Iterable[Segment]) -> float:
    return statistics.median(each.end - each.start for each in segments)
