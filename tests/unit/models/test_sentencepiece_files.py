"""An export has the SentencePiece file of its base model, which other runtimes read instead of tokenizer.json."""

import io

import pytest
import sentencepiece
import transformers

from hydra_node.models.huggingface import processor_files
from tests.support.training.pretrained import save_model


def sentencepiece_model():
    sentences = iter(["the tide is high", "the tide is low"])
    options = {"vocab_size": 16, "hard_vocab_limit": False, "minloglevel": 2}
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=sentences, model_writer=(file := io.BytesIO()), **options
    )
    return file.getvalue()


def export(folder, content, *, is_own):
    base = save_model("llama", folder / "base")
    (base / "tokenizer.model").write_bytes(content)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    files = processor_files.collect(model, transformers.AutoTokenizer.from_pretrained(base))
    processor_files.write(files, folder, is_own=is_own)
    return folder / "tokenizer.model"


@pytest.mark.parametrize("is_own", [True, False])
def test_the_file_is_exported_unchanged(tmp_path, is_own):
    content = sentencepiece_model()
    assert export(tmp_path, content, is_own=is_own).read_bytes() == content


@pytest.mark.parametrize("content", [b"", b"a private note"])
def test_anything_else_of_that_name_is_not_published(tmp_path, content):
    assert not export(tmp_path, content, is_own=True).exists()
