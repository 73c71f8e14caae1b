"""Real datasets, which are not part of the repository. `make data` downloads them."""

import os
from pathlib import Path

VARIABLE = "HYDRA_TEST_DATA"
"""Names the directory that holds the paths below."""
DEFAULT_DIRECTORY = Path(__file__).resolve().parent.parent / "build" / "data"

ANOMALIES = "adbench"
"""A folder of anomaly-detection sets, as NumPy archives with `X` and `y`."""
CENSUS = "real/adult.csv.gz"
"""A table of people, with numbers, categories and gaps."""
DIGIT_IMAGES = "mnist-t10k-images-idx3-ubyte.gz"
"""MNIST's test set, in its own IDX format."""
DIGIT_LABELS = "mnist-t10k-labels-idx1-ubyte.gz"
"""The labels of `DIGIT_IMAGES`."""
FIELD_RECORDINGS = "real/mboshi_speech.tar.gz"
"""Three hours of Mboshi by two speakers, like `READ_SENTENCES`. Its `test` also has a third (Godard et al. 2018)."""
HARMLESS_PAIRS = "real/harmless_pairs.jsonl.gz"
"""Pairs of dialogues, of which people chose the less harmful one (Bai et al. 2022). Many are offensive."""
INTENTS = "real/clinc30.csv.gz"
"""Labeled texts on another topic than `SUPPORT_REQUESTS`."""
JUDGED_ANSWERS = "real/judged_answers.jsonl.gz"
"""Prompts with two answers each, and the votes of three people (PandaLM's test set, Wang et al. 2023)."""
MATH_PROBLEMS = "real/gsm8k_test.jsonl"
"""Questions with worked answers."""
PHOTOS = "real/grocery.tar.gz"
"""Photos, with one folder per class."""
PLAYS = "tinyshakespeare.txt"
"""About 1 MB of plain text."""
READ_SENTENCES = "real/yoruba_speech.tar.gz"
"""Three hours of Yoruba by one speaker, in the folders `train` and `test`, each with a metadata.csv."""
SPOKEN_DIGITS = "real/spoken_digits.tar.gz"
"""Six people saying English digits: WAV files, and a metadata.csv with `file_name`, `text` and `speaker`."""
SUPPORT_REQUESTS = "real/banking77.csv.gz"
"""Labeled texts."""
TWEETS = "hate_offensive_tweets.csv.gz"
"""Tweets that people labeled as hate speech, rude or neither (Davidson et al. 2017)."""


def directory() -> Path:
    """Return the directory of the datasets, which need not exist."""
    return Path(os.environ.get(VARIABLE) or DEFAULT_DIRECTORY)


def find(name: str) -> Path | None:
    """Return the path of a dataset, or None if this machine does not have it."""
    path = directory() / name
    return path if path.exists() else None
