"""Download the public datasets that the benchmarks and some slow tests read.

    python -m scripts.fetch_data

They go into the directory HYDRA_TEST_DATA, or else into build/data. What is already there is kept. Each dataset has its
publisher's license, and the tweets are offensive.

Each digest below is that of the copy with which the published benchmarks ran, so it also checks the conversion. The
photos, the recordings and the judged answers have none.
CONTRIBUTING.md says how far this script has been tested.
"""

import argparse
import csv
import gzip
import hashlib
import io
import itertools
import json
import sys
import tarfile
import wave
import zipfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import requests
from PIL import Image, ImageOps

from harness import data
from hydra_node.errors import HydraError
from hydra_node.system import filesystem

MEGABYTE = 10**6
MAX_FILE_BYTES = 10 * MEGABYTE
SILENCE_SECONDS = 60

CENSUS_ROWS = 8000
CENSUS_HEADER = (
    "age,workclass,fnlwgt,education,education_num,marital_status,occupation,relationship,race,sex,"
    "capital_gain,capital_loss,hours_per_week,native_country,label"
)
PAIR_COUNT = 1800
PHOTO_CLASSES = ("Apple", "Juice", "Melon", "Milk", "Pear", "Pepper", "Tomato", "Yoghurt")
PHOTO_COUNT = 1800
PHOTO_PIXELS = (128, 128)
JPEG_QUALITY = 85
DIGITS = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")
SPEAKERS = ("george", "jackson", "lucas", "nicolas", "theo", "yweweler")
TAKES = 20
TEST_SENTENCES = 100
NEW_SPEAKER, HEARD_SPEAKER = "kouarata", "abiayi"
MAX_SPEECH_BYTES = 1500 * MEGABYTE


def to_csv(rows: Iterable[Sequence[str]]) -> bytes:
    """Return a table with the same line ends on every system."""
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue().encode()


def judged_answers(test_set: bytes) -> bytes:
    """Return PandaLM's pairs as JSON Lines. An instruction and its input, if it has one, become the prompt."""
    rows = (
        {
            "prompt": "\n\n".join(text for text in (each["instruction"], each["input"]) if isinstance(text, str)),
            "answer_a": str(each["response1"]),
            "answer_b": str(each["response2"]),
            "votes": [{0: "tie", 1: "a", 2: "b"}[each[f"annotator{number}"]] for number in (1, 2, 3)],
        }
        for each in json.loads(test_set)
    )
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def harmless_pairs(packed: bytes) -> bytes:
    """Return the first pairs of a compressed JSON Lines file."""
    with gzip.open(io.BytesIO(packed)) as lines:
        return b"".join(itertools.islice(lines, PAIR_COUNT))


def census(table: bytes) -> bytes:
    """Return the first rows of Adult, with a header, and with empty cells for unknown values."""
    lines = table.decode().splitlines()[:CENSUS_ROWS]
    rows = [["" if cell == "?" else cell for cell in line.split(", ")] for line in lines]
    return to_csv([CENSUS_HEADER.split(","), *rows])


def support_requests(table: bytes) -> bytes:
    """Return BANKING77 with its second column renamed."""
    _, *rows = csv.reader(io.StringIO(table.decode(), newline=""))
    return to_csv([("text", "label"), *rows])


def intents(texts: bytes, domains: bytes) -> bytes:
    """Return CLINC150's texts about food and cars."""
    by_split, by_domain = json.loads(texts), json.loads(domains)
    wanted = by_domain["kitchen_and_dining"] + by_domain["auto_and_commute"]
    rows = by_split["train"] + by_split["val"] + by_split["test"]
    return to_csv([("text", "label"), *((text, intent) for text, intent in rows if intent in wanted)])


def photos(repository: bytes) -> bytes:
    """Return a tar archive of small squares from the Grocery Store Dataset's largest classes."""
    packed = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(repository)) as source, tarfile.open(fileobj=packed, mode="w") as target:
        for name, path in choose_photos(source.namelist()):
            with source.open(path) as file:
                square = small_square(file.read(MAX_FILE_BYTES))
            add_file(target, name, square)
    return packed.getvalue()


def spoken_digits(repository: bytes) -> bytes:
    """Return a tar archive of the Free Spoken Digit Dataset's first takes, in the audiofolder layout."""
    packed = io.BytesIO()
    rows = [("file_name", "text", "speaker")]
    with zipfile.ZipFile(io.BytesIO(repository)) as source, tarfile.open(fileobj=packed, mode="w") as target:
        paths = {PurePosixPath(path).name: path for path in source.namelist()}
        for number, (speaker, word, take) in enumerate(itertools.product(SPEAKERS, DIGITS, range(TAKES))):
            name = f"{number:04}.wav"
            with source.open(paths[f"{DIGITS.index(word)}_{speaker}_{take}.wav"]) as file:
                add_file(target, name, file.read(MAX_FILE_BYTES))
            rows.append((name, word, f"s{SPEAKERS.index(speaker) + 1}"))
        add_file(target, "metadata.csv", to_csv(rows))
    return packed.getvalue()


def read_sentences(repository: bytes) -> bytes:
    """Return a tar archive of the Yoruba recordings, as the audio folders `train` and `test`.

    Damaged files and repeated sentences are left out. The test sentences are those with the lowest digests.
    """
    packed = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(repository)) as source, tarfile.open(fileobj=packed, mode="w") as target:
        paths = find_recordings(source)
        size = sum(source.getinfo(path).file_size for path in paths.values())
        if len(paths) <= TEST_SENTENCES or size > MAX_SPEECH_BYTES:
            raise HydraError(f"the archive has {len(paths)} recordings of {size:,} bytes", expected="about three hours")
        shuffled = sorted(paths, key=digest_of)
        for split, texts in {"test": shuffled[:TEST_SENTENCES], "train": shuffled[TEST_SENTENCES:]}.items():
            add_recordings(target, split, source, [(paths[text], text, "s1") for text in texts])
    return packed.getvalue()


def field_recordings(repository: bytes) -> bytes:
    """Return a tar archive of the Mboshi corpus, as the audio folders `train` and `test`.

    One speaker is only in `test`, and no sentence is in both. The rows are in the order of their names' digests.
    """
    packed = io.BytesIO()
    found: dict[str, list[tuple[str, str, str]]] = {"train": [], "dev": []}
    with zipfile.ZipFile(io.BytesIO(repository)) as source, tarfile.open(fileobj=packed, mode="w") as target:
        for path in sorted(source.namelist(), key=lambda each: digest_of(PurePosixPath(each).name)):
            match PurePosixPath(path).parts:
                case (_root, "full_corpus_newsplit", "train" | "dev" as split, name) if name.endswith(".wav"):
                    with source.open(path.removesuffix(".wav") + ".mb.cleaned") as file:
                        found[split].append((path, file.read(MAX_FILE_BYTES).decode().strip(), name.partition("_")[0]))
        new = [(path, text, "s2") for path, text, speaker in found["dev"] if speaker == NEW_SPEAKER]
        heard = [(path, text, "s1") for path, text, speaker in found["dev"] if speaker == HEARD_SPEAKER]
        if not (new and heard):
            raise HydraError("the archive lacks a speaker", expected=f"{NEW_SPEAKER} and {HEARD_SPEAKER} in `dev`")
        test = new + heard[:TEST_SENTENCES]
        tested = {text for _, text, _ in test}
        train = [
            (path, text, "s1" if speaker == HEARD_SPEAKER else "s3")
            for path, text, speaker in found["train"]
            if speaker != NEW_SPEAKER and text not in tested
        ]
        add_recordings(target, "train", source, train)
        add_recordings(target, "test", source, test)
    return packed.getvalue()


def digest_of(text: str) -> bytes:
    """Return a key by which texts are shuffled in the same way on every machine."""
    return hashlib.sha256(text.encode()).digest()


def add_recordings(
    target: tarfile.TarFile, folder: str, source: zipfile.ZipFile, recordings: Sequence[tuple[str, str, str]]
) -> None:
    """Append an audio folder of `recordings`, each of which is a path in `source`, a text and a speaker."""
    rows = [("file_name", "text", "speaker")]
    for number, (path, text, speaker) in enumerate(recordings):
        with source.open(path) as file:
            add_file(target, f"{folder}/{number:04}.wav", with_true_length(file.read(MAX_FILE_BYTES)))
        rows.append((f"{number:04}.wav", text, speaker))
    add_file(target, f"{folder}/metadata.csv", to_csv(rows))


def with_true_length(recording: bytes) -> bytes:
    """Return a WAV file with a new header. Some of Mboshi's state a wrong length, and would count as cut off."""
    mended = io.BytesIO()
    with wave.open(io.BytesIO(recording)) as source, wave.open(mended, "wb") as target:
        target.setparams(source.getparams())
        target.writeframes(source.readframes(source.getnframes()))
    return mended.getvalue()


def find_recordings(source: zipfile.ZipFile) -> dict[str, str]:
    """Return the path of a recording for each sentence of the Yoruba repository, whose list has lines NAME:TEXT."""
    paths = {PurePosixPath(path).stem: path for path in source.namelist() if "/data/records/" in path}
    [listing] = (path for path in source.namelist() if path.endswith("/data/raw_text_file.txt"))
    with source.open(listing) as file:
        lines = file.read(MAX_FILE_BYTES).decode().splitlines()
    recordings = {}
    for line in lines:
        name, _, rest = line.partition(":")
        text = rest.partition("##")[0].strip()  # the recording app ends a prompt with that mark
        if text and name in paths and has_sound(source, paths[name]):
            recordings[text] = paths[name]
    return recordings


def has_sound(source: zipfile.ZipFile, path: str) -> bool:
    """Return whether a file in an archive is a WAV file that is neither damaged nor empty."""
    try:
        with source.open(path) as file, wave.open(file) as sound:
            return sound.getnframes() > 0
    except wave.Error, EOFError:
        return False


def add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    """Append a file that has no owner and no date."""
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))


def choose_photos(paths: Iterable[str]) -> list[tuple[str, str]]:
    """Return the new name and the path of evenly spaced photos. Raises HydraError if there are too few."""
    found = []
    for path in sorted(paths):
        match PurePosixPath(path).parts:
            case (_root, "dataset", "train" | "test" as split, _shelf, label, *_, file):
                if label in PHOTO_CLASSES and file.endswith(".jpg"):
                    found.append((f"grocery/{label}/{split}_{file}", path))
    if len(found) < PHOTO_COUNT:
        raise HydraError(f"the archive has {len(found)} suitable photos", expected=f"at least {PHOTO_COUNT}")
    return [found[index * len(found) // PHOTO_COUNT] for index in range(PHOTO_COUNT)]


def small_square(photo: bytes) -> bytes:
    """Return the scaled center of a photo."""
    square = io.BytesIO()
    with Image.open(io.BytesIO(photo)) as image:
        ImageOps.fit(image.convert("RGB"), PHOTO_PIXELS).save(square, "JPEG", quality=JPEG_QUALITY)
    return square.getvalue()


@dataclass(frozen=True)
class Dataset:
    """Where a dataset is published, and how it becomes what `harness.data` describes.

    Attributes:
        name: Its path in the data directory.
        urls: The files to download.
        sha256: The digest of the converted file before compression, or of a folder's files one after another.
        convert: Makes one file of the downloads. Without it, one download stays as it is, and several become a folder.
        compress: Whether to store the file with gzip, whose bytes differ between machines.
        max_bytes: The limit for each download.
    """

    name: str
    urls: Sequence[str]
    sha256: str | None
    convert: Callable[..., bytes] | None = None
    compress: bool = False
    max_bytes: int = MAX_FILE_BYTES


GITHUB = "https://raw.githubusercontent.com"
ADBENCH = f"{GITHUB}/Minqi824/ADBench/main/adbench/datasets"
ADBENCH_TABLES = (
    "1_ALOI 5_campaign 7_Cardiotocography 11_donors 15_Hepatitis 17_InternetAds 19_landsat 21_Lymphography "
    "23_mammography 25_musk 27_PageBlocks 29_Pima 31_satimage-2 33_skin 35_SpamBase 37_Stamps 39_vertebral "
    "41_Waveform 43_WDBC 45_wine 47_yeast"
)
ADBENCH_PRODUCTS = "bottle capsule grid leather pill tile zipper"
CLINC = f"{GITHUB}/clinc/oos-eval/master/data"
MNIST = "https://ossci-datasets.s3.amazonaws.com/mnist"  # the mirror that PyTorch uses

DATASETS = (
    Dataset(
        data.ANOMALIES,
        [f"{ADBENCH}/Classical/{name}.npz" for name in ADBENCH_TABLES.split()]
        + [f"{ADBENCH}/CV_by_ViT/MVTec-AD_{name}.npz" for name in ADBENCH_PRODUCTS.split()],
        "e949b6cc78f85917589617854835bd027f2927d96129c5f9707ad51606421be6",
    ),
    Dataset(
        data.CENSUS,
        ["https://archive.ics.uci.edu/ml/machine-learning-databases/adult/adult.data"],
        "5d4f36a0831f6fda630346b2cdebc0a540f952105b51748a18d69cecf7214296",
        convert=census,
        compress=True,
    ),
    Dataset(
        data.DIGIT_IMAGES,
        [f"{MNIST}/t10k-images-idx3-ubyte.gz"],
        "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
    ),
    Dataset(
        data.DIGIT_LABELS,
        [f"{MNIST}/t10k-labels-idx1-ubyte.gz"],
        "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
    ),
    Dataset(
        data.FIELD_RECORDINGS,
        ["https://github.com/besacier/mboshi-french-parallel-corpus/archive/HEAD.zip"],
        None,  # the benchmarks' copy is compressed with Opus, and has its rows in another order
        convert=field_recordings,
        compress=True,
        max_bytes=MAX_SPEECH_BYTES,
    ),
    Dataset(
        data.HARMLESS_PAIRS,
        [f"{GITHUB}/anthropics/hh-rlhf/master/harmless-base/test.jsonl.gz"],
        "7de1aa55165328cf74a031c2ef917a47a0d3f7458d0a9bcafa671759b95e05a6",
        convert=harmless_pairs,
        compress=True,
    ),
    Dataset(
        data.INTENTS,
        [f"{CLINC}/data_full.json", f"{CLINC}/domains.json"],
        "021a149b46d1db7c3bf7a7fdf07941abe059ad425df8792b44af8303614dd249",
        convert=intents,
        compress=True,
    ),
    Dataset(
        data.JUDGED_ANSWERS,
        [f"{GITHUB}/WeOpenML/PandaLM/65d7cff541edaa2d1be0f4b206c31fae42bc334b/data/testset-v1.json"],
        None,  # the benchmarks' copy has only a part of the pairs, so only the commit pins the content
        convert=judged_answers,
        compress=True,
    ),
    Dataset(
        data.MATH_PROBLEMS,
        [
            f"{GITHUB}/openai/grade-school-math/3101c7d5072418e28b9008a6636bde82a006892c/grade_school_math/data/test.jsonl"
        ],
        "3730d312f6e3440559ace48831e51066acaca737f6eabec99bccb9e4b3c39d14",
    ),
    Dataset(
        data.PHOTOS,
        ["https://github.com/marcusklasson/GroceryStoreDataset/archive/fc80ba90f803d79d0383df52c5a4ac5de99ff6fc.zip"],
        None,  # the bytes of a JPEG depend on its encoder, so only the commit pins the content
        convert=photos,
        compress=True,
        max_bytes=500 * MEGABYTE,
    ),
    Dataset(
        data.PLAYS,
        [f"{GITHUB}/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"],
        "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed",
    ),
    Dataset(
        data.READ_SENTENCES,
        ["https://github.com/ogunlao/yoruba_speech_project/archive/HEAD.zip"],
        None,  # the benchmarks' copy is compressed with Opus, and has other test sentences
        convert=read_sentences,
        compress=True,
        max_bytes=MAX_SPEECH_BYTES,
    ),
    Dataset(
        data.SPOKEN_DIGITS,
        ["https://github.com/Jakobovski/free-spoken-digit-dataset/archive/refs/tags/v1.0.10.zip"],
        None,  # the benchmarks' copy may have other takes, so only the tag pins the content
        convert=spoken_digits,
        compress=True,
        max_bytes=100 * MEGABYTE,
    ),
    Dataset(
        data.SUPPORT_REQUESTS,
        [f"{GITHUB}/PolyAI-LDN/task-specific-datasets/master/banking_data/train.csv"],
        "0a3ecb72a9ca5f1ed4fcf06031f7a7d0dcf7e0adb484eff722c6025e0c761209",
        convert=support_requests,
        compress=True,
    ),
    Dataset(
        data.TWEETS,
        [f"{GITHUB}/t-davidson/hate-speech-and-offensive-language/master/data/labeled_data.csv"],
        "fcb8bc7c68120ae4af04a5b9acd58585513ede11e1548ebf36a5c2040b6f6281",
        compress=True,
    ),
)


def download(url: str, max_bytes: int) -> bytes:
    """Return a file's content. Raises OSError, or HydraError if it is too large."""
    content = io.BytesIO()
    with requests.get(url, stream=True, timeout=SILENCE_SECONDS) as response:
        response.raise_for_status()
        for chunk in response.iter_content(MEGABYTE):
            content.write(chunk)
            if content.tell() > max_bytes:
                raise HydraError(f"{url} is too large", expected=f"at most {max_bytes:,} bytes")
    return content.getvalue()


def verified_files(dataset: Dataset) -> list[bytes]:
    """Download and convert a dataset, and return the files to store. Raises OSError or HydraError."""
    files = [download(url, dataset.max_bytes) for url in dataset.urls]
    if dataset.convert:
        try:
            files = [dataset.convert(*files)]
        except (ValueError, KeyError, TypeError, csv.Error, wave.Error, zipfile.BadZipFile) as error:
            raise HydraError(f"the download has an unexpected format: {error}") from error
    digest = hashlib.sha256(b"".join(files)).hexdigest()
    if dataset.sha256 and digest != dataset.sha256:
        raise HydraError(f"the content has the digest {digest}", expected=dataset.sha256)
    return [gzip.compress(file, mtime=0) for file in files] if dataset.compress else files


def fetch(dataset: Dataset, target: Path) -> None:
    """Store a dataset at `target`, whole or not at all. Raises OSError or HydraError."""
    files = verified_files(dataset)
    target.parent.mkdir(parents=True, exist_ok=True)
    with filesystem.scratch_folder(".fetching-", target.parent) as scratch:
        staged = scratch / target.name
        if len(files) == 1:
            staged.write_bytes(files[0])
        else:
            staged.mkdir()
            for url, content in zip(dataset.urls, files, strict=True):
                (staged / PurePosixPath(url).name).write_bytes(content)
        filesystem.replace(staged, target)


def fetch_missing(datasets: Iterable[Dataset], directory: Path) -> list[str]:
    """Fetch the datasets that `directory` lacks, and return the names of those that failed."""
    failed = []
    for dataset in datasets:
        target = directory / dataset.name
        if target.exists():
            continue
        print(f"fetching {dataset.name}", flush=True)
        try:
            fetch(dataset, target)
        except (HydraError, OSError) as error:
            print(f"{dataset.name}: {error}", file=sys.stderr)
            failed.append(dataset.name)
    return failed


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    failed = fetch_missing(DATASETS, data.directory())
    if failed:
        sys.exit(f"could not fetch {', '.join(failed)}; try again, or check the sources in scripts/fetch_data.py")
    print(f"all datasets are in {data.directory()}")


if __name__ == "__main__":
    main()
