"""Text is UTF-8, or what its byte order mark or the user says. Nothing is guessed."""

import codecs

import pytest

from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, named_values, write_files

FILES = {"a.csv": "text\n{}\n", "a.jsonl": '\n{{"text": "{}"}}', "a.json": '[\n{{"text": "{}"}}]', "a.txt": "\n{}"}
WORD = "jakość"


def words(path, **options):
    return [each.strip() for each in named_values(create(path, **options)[0])["text"]]


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("given", ["", "cp1250"])
def test_a_byte_order_mark_decides(tmp_path, name, encoding, given):
    path = write_files(tmp_path, {name: codecs.encode("\ufeff" + FILES[name].format(WORD), encoding)})
    assert words(path, encoding=given) == [WORD]


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(("encoding", "cause"), [("cp1250", "line 2: invalid UTF-8"), ("utf-16-le", "UTF-16")])
def test_another_encoding_is_refused_until_it_is_named(tmp_path, name, encoding, cause):
    path = write_files(tmp_path, {name: FILES[name].format(WORD).encode(encoding)})
    with pytest.raises(InvalidDataError, match=f"{cause}.*--encoding"):
        create(path)
    assert words(path, encoding=encoding) == [WORD]


def test_texts_in_class_folders_are_decoded_alike(tmp_path):
    write_files(tmp_path, {"good/a.txt": WORD.encode("utf-16"), "bad/a.txt": WORD.encode("cp1250")})
    with pytest.raises(InvalidDataError, match=r"a\.txt, line 1: invalid UTF-8.*--encoding"):
        create(tmp_path)
    assert words(tmp_path, encoding="cp1250") == [WORD] * 2


def test_an_unknown_encoding_is_named(tmp_path):
    with pytest.raises(InvalidDataError, match="unknown encoding: ansii"):
        create(write_files(tmp_path, {"a.csv": "text\nhi"}), encoding="ansii")
