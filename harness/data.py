"""Real datasets, which are not part of the repository."""

import os
from pathlib import Path

VARIABLE = "HYDRA_TEST_DATA"
"""Names the directory that holds the paths below."""

ANOMALIES = "adbench"
"""A folder of anomaly-detection sets, as NumPy archives with `X` and `y`."""
CENSUS = "real/adult.csv.gz"
"""A table of people, with numbers, categories and gaps."""
INTENTS = "real/clinc30.csv.gz"
"""Labeled texts on another topic than `SUPPORT_REQUESTS`."""
PHOTOS = "real/grocery.tar.gz"
"""Photos, with one folder per class."""
PLAYS = "tinyshakespeare.txt"
"""About 1 MB of plain text."""
SUPPORT_REQUESTS = "real/banking77.csv.gz"
"""Labeled texts."""
TWEETS = "hate_offensive_tweets.csv.gz"
"""Tweets that people labeled as hate speech, rude or neither (Davidson et al. 2017)."""


def find(name: str) -> Path | None:
    """Return the path of a dataset, or None if this machine does not have it."""
    directory = os.environ.get(VARIABLE)
    if not directory:
        return None
    path = Path(directory, name)
    return path if path.exists() else None
