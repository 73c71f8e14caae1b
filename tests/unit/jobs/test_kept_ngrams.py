"""The export of a kept speech model spells out a single clip only on request, whichever release has kept it."""

from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from hydra_node.datasets.lineage import Lineage
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation.decoding import write_ngrams
from hydra_node.jobs.kept_models import KeptModel, model_folder
from hydra_node.jobs.kept_texts import TEXTS_FILE, KeptTexts
from hydra_node.jobs.model_keeping import export_kept
from hydra_node.jobs.records import save_record
from hydra_node.models.speech.exporting import DecodingSettings

TRANSCRIPTS = ["ccc", "ab", "ab"]
OF_0_7 = KeptModel(
    number=2,
    title="",
    ended_at=0,
    result=[],
    spec_hash=b"",
    checkpoint="",
    step=1,
    is_final=True,
    metrics={},
    assessment=None,
)
CURRENT = msgspec.structs.replace(OF_0_7, has_full_ngrams=False)


def keep(home: Path, kept: KeptModel, *, has_texts: bool) -> Mock:
    """Write the folder of a kept model, and return a session of its home."""
    folder = model_folder(home, kept.number)
    folder.mkdir(parents=True)
    DecodingSettings(letters=" abc", clip_lengths={"usual_seconds": 1, "longest_seconds": 2}).save(folder)
    write_ngrams(folder, TRANSCRIPTS, None, is_full=kept.has_full_ngrams)
    if has_texts:
        save_record(folder / TEXTS_FILE, KeptTexts(Lineage.of((), [None] * 3), TRANSCRIPTS, ()))
    return Mock(config=Mock(home=home))


@pytest.mark.parametrize("kept", [OF_0_7, CURRENT])
@pytest.mark.parametrize("full_ngrams", [False, True])
def test_the_request_decides(tmp_path: Path, kept: KeptModel, full_ngrams: bool) -> None:
    export_kept(keep(tmp_path, kept, has_texts=True), kept, tmp_path / "out", None, full_ngrams=full_ngrams)
    ngrams = (tmp_path / "out/ngrams.arpa").read_text(encoding="utf-8")
    assert "a b" in ngrams and ("c c" in ngrams) == full_ngrams


def test_full_ngrams_without_their_texts_are_left_out_unless_they_are_asked_for(tmp_path: Path) -> None:
    session = keep(tmp_path, OF_0_7, has_texts=False)
    export_kept(session, OF_0_7, tmp_path / "out", None)
    assert not (tmp_path / "out/ngrams.arpa").exists() and "--full-ngrams" in session.note.call_args.args[0]
    export_kept(session, OF_0_7, tmp_path / "full", None, full_ngrams=True)
    assert "c c c" in (tmp_path / "full/ngrams.arpa").read_text(encoding="utf-8")


def test_full_ngrams_cannot_be_counted_without_the_texts(tmp_path: Path) -> None:
    with pytest.raises(InvalidOptionError, match="no longer has"):
        export_kept(keep(tmp_path, CURRENT, has_texts=False), CURRENT, tmp_path / "out", None, full_ngrams=True)
    assert not (tmp_path / "out").exists()
