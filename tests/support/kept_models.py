"""A host's kept speech model, as far as a withdrawal concerns it."""

from functools import partial
from pathlib import Path

from hydra_node.collection.folder import Collections
from hydra_node.datasets.lineage import Lineage, RowOrigin
from hydra_node.evaluation.decoding import write_ngrams
from hydra_node.jobs.kept_texts import TEXTS_FILE, KeptTexts, forget_withdrawn
from hydra_node.jobs.records import save_record
from hydra_node.models.speech.exporting import DecodingSettings
from hydra_node.models.speech.ngrams import counted_texts
from hydra_node.storage.withdrawals import withdrawn_from


def keep_ngrams(host: Path, written: tuple[str, ...] = ()) -> Path:
    """Keep n-grams for job 2, in which the first upload of collection 1 says "ccc", and return the model's folder."""
    model, [collection] = host / "models/2", Collections(host).all()
    model.mkdir(parents=True)
    DecodingSettings(letters=" abc", clip_lengths={"usual_seconds": 1, "longest_seconds": 2}, weight=0.8).save(model)
    origin = RowOrigin(collection.terms.network, collection.uploads()[0].own_id(1))
    transcripts = ["ccc", "ccc", "ccc"]
    save_record(model / TEXTS_FILE, KeptTexts(Lineage.of((), [origin] * len(transcripts)), transcripts, written))
    write_ngrams(model, counted_texts(transcripts, written), None)
    return model


def withdraw_from_ngrams(host: Path) -> None:
    """Withdraw the upload of `keep_ngrams`, and count the model's n-grams anew, as a running host does."""
    [collection] = Collections(host).all()
    collection.withdraw([1])
    forget_withdrawn(host / "models/2", partial(withdrawn_from, Collections(host)))
