"""The title and the consent of a campaign whose sponsor has written none. The gateway's page can translate these."""

READING_TITLE = "Sentences to read aloud"
OTHER_TITLE = "training data"
JUDGING_TITLE = "Answers to judge"
ARCHIVE_TITLE = "Recordings to write down"
FREE_SPEECH_TITLES = {
    "text": "Questions to answer aloud",
    "image": "Pictures to describe",
    "audio": "Listen and repeat",
}
"""The titles of the campaigns in which people speak without reading, by the kind of their prompts."""

_HAS_RIGHT = "I have the right to share this data, and everyone who appears in it has consented."
_USES = "It may be used to train models, and be shared as its license allows."
_NO_RECALL = "I can withdraw it, but older backups, downloads and trained models cannot be recalled."
_REVEALS = "A model can reveal the texts from which it has learned."
CONSENT = f"{_HAS_RIGHT} {_USES} {_REVEALS} {_NO_RECALL}"


def numbered(title: str, number: int) -> str:
    """Return a default title that tells the campaign with this ID from all earlier ones, as in "training data (3)"."""
    return f"{title} ({number})" if number > 1 else title


TRANSLATABLE = (
    READING_TITLE,
    OTHER_TITLE,
    JUDGING_TITLE,
    ARCHIVE_TITLE,
    *FREE_SPEECH_TITLES.values(),
    _HAS_RIGHT,
    _USES,
    _REVEALS,
    _NO_RECALL,
)
"""The consent is translated sentence by sentence, since stored campaigns have only some of its sentences."""
