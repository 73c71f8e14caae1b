"""A cell finds its file although case, spacing or Unicode encoding differ, and an ambiguous cell finds none."""

import unicodedata

import pytest

from hydra_node.datasets import audio
from hydra_node.datasets.errors import InvalidDataError
from tests.support.ipfs.datasets import create, named_values, picture, write_files
from tests.support.recordings import tone

CLIPS = [tone(hertz, 0.1) for hertz in (200, 400, 600, 800)]


def write_speech(folder, cells, names):
    rows = "".join(f"say {n},{cell}\n" for n, cell in enumerate(cells))
    recordings = {name: audio.encode(clip) for name, clip in zip(names, CLIPS, strict=False)}
    return write_files(folder, {"metadata.csv": "text,file_name\n" + rows, **recordings})


def sounds(data):
    return [row["audio"].tolist() for row in data]


def require_case_sensitive(folder):
    if (folder / "METADATA.CSV").exists():
        pytest.skip("this disk ignores case")


SPELLINGS = [
    ("a{}.wav", "a{}.WAV"),
    ("A{}.WAV", "a{}.wav"),
    ("ann/É{}.wav", "Ann/e\u0301{}.wav"),
    ("a{}.wav", "clips/A{}.wav"),
    ("C:\\Audio\\A{}.wav", "audio/a{}.wav"),
    (" a{}.wav", "a{}.wav"),
    ("a{}.wav\u00a0", "a{}.wav"),
    ("take {}.wav", "take\u202f{}.wav"),
    ("take  {}.wav", "take {} .wav"),
    ("\u200fa{}.wav", "a{}.wav"),
]
BARE = [("ọjà{}", unicodedata.normalize("NFD", "ọjà{}.wav")), (" a{} ", "wavs/a{}.wav"), ("A{}", "a{}.wav")]


@pytest.mark.parametrize(
    ("cell", "name", "source"),
    [*((*each, source) for each in SPELLINGS for source in ("", "metadata.csv")), *((*each, "") for each in BARE)],
)
def test_each_row_gets_its_own_recording(tmp_path, cell, name, source):
    write_speech(tmp_path, map(cell.format, range(4)), map(name.format, range(4)))
    assert sounds(create(tmp_path / source)[0]) == [each.tolist() for each in CLIPS]


def test_photos_are_found_in_the_same_way(tmp_path):
    files = {"metadata.csv": "file_name,label\nimg_1.jpg,a\n img_2.jpg,b", "IMG_1.JPG": picture()}
    write_files(tmp_path, files | {"IMG_2.JPG": picture("blue")})
    assert named_values(create(tmp_path)[0])["file_name"] == [picture(), picture("blue")]


def test_an_exact_name_wins(tmp_path):
    write_speech(tmp_path, ["a.wav", "A.wav", "1 11.wav", "11 1.wav"], ["a.wav", "A.wav", "1 11.wav", "11 1.wav"])
    require_case_sensitive(tmp_path)
    assert sounds(create(tmp_path)[0]) == [each.tolist() for each in CLIPS]


@pytest.mark.parametrize("folder", ["", "clips/"])
def test_a_cell_that_fits_two_files_is_refused(tmp_path, folder):
    write_speech(tmp_path, ["111.wav"], [f"{folder}1 11.wav", f"{folder}11 1.wav"])
    with pytest.raises(InvalidDataError, match=rf"which file '111.wav' names: {folder}1 11.wav, {folder}11 1.wav"):
        create(tmp_path)


def test_two_cells_do_not_share_a_file_because_the_other_is_missing(tmp_path):
    write_speech(tmp_path, ["a.wav", "A.wav"], ["a.wav"])
    require_case_sensitive(tmp_path)
    with pytest.raises(InvalidDataError, match=r"'a\.wav' or 'A\.wav', which differ in case"):
        create(tmp_path)


def test_namesakes_in_two_folders_are_named(tmp_path):
    write_speech(tmp_path, ["1.wav", "2.wav"], ["ann/1.wav", "bo/1.wav", "bo/2.wav"])
    data, report = create(tmp_path)
    assert len(data) == 1 and "which file '1.wav' names: ann/1.wav, bo/1.wav" in report


def test_an_accent_makes_another_name(tmp_path):
    write_speech(tmp_path, ["ọjà.wav", "b.wav"], ["ọjá.wav", "b.wav"])
    assert "there is no audio file 'ọjà.wav'" in create(tmp_path)[1]


def test_one_missing_file_does_not_hide_a_column_of_names_without_suffixes(tmp_path):
    write_speech(tmp_path, [f"a{n}" for n in range(5)], [f"a{n}.wav" for n in range(4)])
    data, report = create(tmp_path)
    assert len(data) == 4 and "there is no audio file 'a4'" in report
