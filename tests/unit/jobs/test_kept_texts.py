"""A withdrawn transcript leaves the n-grams of a kept model."""

from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.evaluation.decoding import write_ngrams
from hydra_node.jobs.kept_texts import TEXTS_FILE, KeptTexts, forget_withdrawn, load_texts
from hydra_node.jobs.records import save_record
from hydra_node.models.speech.exporting import DecodingSettings

ADA, BOLA = RowOrigin("net", 1), RowOrigin("net", 2)


def test_only_what_nobody_else_has_said_is_forgotten(tmp_path):
    DecodingSettings(letters=" abc", clip_lengths={"usual_seconds": 1, "longest_seconds": 2}, weight=0.8).save(tmp_path)
    texts = KeptTexts(Lineage.of((), [ADA, ADA, ADA, BOLA, BOLA]), ["ccc", "ccc", "ab", "ab", "ab"], ())
    write_ngrams(tmp_path, texts.transcripts, None)
    save_record(tmp_path / TEXTS_FILE, texts)
    assert "c c c" in (tmp_path / "ngrams.arpa").read_text(encoding="utf-8")

    forget_withdrawn(tmp_path, lambda lineage: lineage.origins & {ADA})

    assert not [file for file in tmp_path.iterdir() if b"cc" in file.read_bytes().replace(b" ", b"")]
    assert "a b" in (tmp_path / "ngrams.arpa").read_text(encoding="utf-8")
    assert load_texts(tmp_path).transcripts == ["ab", "ab"] and "0.8" in (tmp_path / "decoding.json").read_text()

    forget_withdrawn(tmp_path, lambda lineage: lineage.origins)
    assert not (tmp_path / "ngrams.arpa").exists()
