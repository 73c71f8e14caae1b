"""Inputs as people have them are read with the right values, or rejected with their location."""

import base64
import bz2
import gzip
import io
import json
import lzma
import tarfile
import zipfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from hydra_node.datasets import images
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.features import to_features
from hydra_node.datasets.readers.parsing import archives
from hydra_node.datasets.readers.values import parse
from tests.support.ipfs.datasets import create, named_values, picture, write_files
from tests.support.systems import not_on_windows


def encoded(save) -> bytes:
    save(file := io.BytesIO())
    return file.getvalue()


def npz(**arrays) -> bytes:
    return encoded(lambda file: np.savez_compressed(file, **arrays))


def zipped(files) -> bytes:
    with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return file.getvalue()


def tarred(files, kind=tarfile.REGTYPE) -> bytes:
    with tarfile.open(fileobj=(file := io.BytesIO()), mode="w:gz") as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.type = len(data), kind
            archive.addfile(member, io.BytesIO(data))
    return file.getvalue()


def parquet(columns, names=None) -> bytes:
    features = names and {"label": {"_type": "ClassLabel", "names": names}}
    table = pa.table(columns, metadata={"huggingface": json.dumps({"info": {"features": features}})})
    return encoded(lambda file: pq.write_table(table, file, compression="zstd", store_schema=bool(names)))


CSV = b"a,label\n1.5,0\n3,1\n"
A = {"a": [1.5, 3], "label": ["0", "1"]}
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
RED, BLUE = picture(), picture("blue")
PETS = {"image": [RED, BLUE], "label": ["cat", "dog"]}
RED_HEIC = base64.b64decode(
    "AAAAHGZ0eXBoZWljAAAAAG1pZjFoZWljbWlhZgAAAVZtZXRhAAAAAAAAACFoZGxyAAAAAAAAAABwaWN0AAAAAAAAAAAAAAAAAAAAACJpbG9jAAAA"
    "AERAAAEAAQAAAAABegABAAAAAAAAAB8AAAAjaWluZgAAAAAAAQAAABVpbmZlAgAAAAABAABodmMxAAAAAA5waXRtAAAAAAABAAAA1mlwcnAAAAC3"
    "aXBjbwAAAHhodmNDAQNwAAAAkAAAAAAAHvAA/P34+AAADwNgAAEAGEABDAH//wNwAAADAJAAAAMAAAMAHroCQGEAAQArQgEBA3AAAAMAkAAAAwAA"
    "AwAeoCCBBZbqSSmubgIaDAgAAAMAyAAAAwAIQGIAAQAHRAHBcrAiQAAAABNjb2xybmNseAABAA0ABoAAAAAUaXNwZQAAAAAAAABAAAAAQAAAABBw"
    "aXhpAAAAAAMICAgAAAAXaXBtYQAAAAAAAAABAAEEgQIDBAAAACdtZGF0AAAAGygBrwY4Wvz9N/md7///yvXeh/vYOKrxCY/X4A=="
)
VALID: dict[str, tuple] = {
    "bom.csv": ("\ufefflabel,a,b\n0,1.5,2\n1,3,4\n", A | {"b": [2, 4]}),
    "semicolon.csv": ("a;b;label\r\n1,5;2;0\r\n3;1.004,5;1\r\n;;\r\n", A | {"b": [2, 1004.5]}),
    "string_labels.csv": ("a,label\n1,cat\n2,dog\n", {"a": [1, 2], "label": ["cat", "dog"]}),
    "missing_value.csv": ("a,b,label\n1.5,,0\n3,5,1\n", A | {"b": [None, 5]}),
    "categories.csv": ("a,color,label\n1.5,red,0\n3,blue,1\n", A | {"color": ["red", "blue"]}),
    "quoted_newline.csv": ('text\n"one,\ntwo"\nthree\n', {"text": ["one,\ntwo", "three"]}),
    "zeros.csv": (",a,zip,label\n0,1.5,007,0\n1,3,7,1.0\n", A | {"zip": ["007", "7"]}),
    "real_na.csv": ("text,label\nNA,None\nnull,NA\n", {"text": ["NA", "null"], "label": ["None", "NA"]}),
    "missing_na.csv": ("a,b,sex,label\n1.5,NA,NA,0\n3,1,f,1\n", A | {"b": [None, 1], "sex": [None, "f"]}),
    "late_float.csv": ("a,y\n" + "1,x\n" * 2000 + "1.5,x\n", {"a": [1] * 2000 + [1.5], "y": ["x"] * 2001}),
    "utf16.csv": (CSV.decode().replace(",", "\t").encode("utf-16"), A),
    "unescaped.tsv": ('text\ty\n"a\t0\nb"\t1\n', {"text": ['"a', 'b"'], "y": ["0", "1"]}),
    "escaped.tsv": ('text\ty\n"a\nb"\t0\n"c ""d"""\t1\n', {"text": ["a\nb", 'c "d"'], "y": ["0", "1"]}),
    "table.parquet": (encoded(lambda file: pq.write_table(pa.table({"a": [1.5, 3], "label": [0, 1]}), file)), A),
    "table.csv.gz": (gzip.compress(CSV), A),
    "table.csv.bz2": (bz2.compress(CSV), A),
    "table.csv.xz": (lzma.compress(CSV), A),
    "table.csv.zst": (pa.compress(CSV, "zstd", asbytes=True), A),
    "array.json": ('[\n{"a": 1.5, "label": 0},\n{"a": 3, "label": "1", "b": 2}]', A | {"b": [None, 2]}),
    "lines.json": ('{"a": 1.5, "label": 0}\n{"a": 3, "label": 1}', A),
    "u2028.jsonl": ('{"text":"a\u2028b"}\n\n{"text":"c"}\n', {"text": ["a\u2028b", "c"]}),
    "chat.jsonl": (json.dumps({"messages": CHAT}), {"messages": [CHAT]}),
    "sharegpt.jsonl": ('{"conversations": [{"from": "human", "value": "Hi"}]}', {"conversations": [CHAT[:1]]}),
    "shards.zip": (zipped({"train-0.csv": "a,label\n1.5,0", "train-1.csv": "label,a\n1,3", "test.csv": CSV}), A),
    "texts.zip": (zipped({"neg/a.txt": "no", "pos/a.txt": "yes"}), {"text": ["no", "yes"], "label": ["neg", "pos"]}),
    "named_classes.tgz": (tarred({"./pets/dog/a.png": BLUE, "./pets/cat/2020/a.png": RED}), PETS),
    "splits.tar.gz": (tarred({"train/cat/a.png": RED, "train/dog/a.png": BLUE, "test/cat/a.png": RED}), PETS),
    "sets.zip": (zipped({"train_set/cat/a.png": RED, "train_set/dog/a.png": BLUE, "test_set/cat/a.png": RED}), PETS),
    "sidecars.zip": (zipped({"cat/a.png": RED, "dog/b.png": BLUE, "cat/a.png.json": "{}", "dog/b.json": "{}"}), PETS),
    "vehicles.zip": (zipped({"cafe\u0301\\a.png": RED, "train\\a.PNG": BLUE}), PETS | {"label": ["café", "train"]}),
    "metadata.zip": (zipped({"metadata.csv": "file_name,label\na.png,cat\nb.png,dog", "a.png": RED, "b.png": BLUE}),
                     {"file_name": [RED, BLUE], "label": ["cat", "dog"]}),
    "kaggle_images.zip": (zipped({"train.csv": "image_id,label\na.png,cat\nb.png,dog", "x/a.png": RED,
                                  "x/b.png": BLUE}), {"image_id": [RED, BLUE], "label": ["cat", "dog"]}),
    "kaggle.zip": (zipped({"train.csv": CSV, "sample_submission.csv": "id,label\n1,0"}), A),
    "eval.zip": (zipped({"train/cat/a.png": RED, "train/dog/a.png": BLUE, "eval/cat/a.png": RED}), PETS),
    "excel.csv": ("sep=;\r\na;label\r\n1,5;0\r\n  \r\n3;1\r\n", A),
    "r.csv": ("rownames,a,label\n1,1.5,0\n2,3,1", A),
    "sms.csv": ("messages,label\nhi,a", {"messages": ["hi"], "label": ["a"]}),
    "null_text.parquet": (parquet({"text": ["a", None]}), {"text": ["a", ""]}),
    "integer_names.parquet": (parquet({"a": [1.5, 3], "label": [0, 1]}, [0, 1]), A),
    "homonyms.parquet": (parquet({"a": [1.5, 3], "label": [0, 1]}, ["bat"] * 2), A | {"label": ["bat (0)", "bat (1)"]}),
    "speakers.jsonl": (json.dumps({"chat": [CHAT[0] | {"role": "Human"}, CHAT[1] | {"role": "model"}]}),
                       {"chat": [CHAT]}),
    "trl.jsonl": (json.dumps({"prompt": CHAT[:1], "completion": CHAT[1:]}),
                  {"prompt": [CHAT[:1]], "completion": [CHAT[1:]]}),
    "size.jsonl": ('{"text": "a", "meta": {"bytes": 1}}', {"text": ["a"]}),
}  # fmt: skip


@pytest.mark.parametrize("name", VALID)
def test_values(tmp_path, name):
    content, expected = VALID[name]
    assert named_values(create(write_files(tmp_path, {name: content}))[0]) == expected


INVALID: dict[str, tuple] = {
    "missing_label.csv": ("a,label\n1,0\n2,\n3,1\n", "line 3, column 'label': the row has no label"),
    "na_label.csv": ("a,label\n1,0\n2,NA\n", "line 3, column 'label': the row has no label"),
    "late_word.csv": ("a,label\n" + "1.5,0\n" * 2000 + "oops,1\n", "line 2002, column 'a': 'oops'"),
    "infinite.csv": ("a,label\n1,0\ninf,1\n", "line 3, column 'a'"),
    "thousands.csv": ('a,label\n"1,234",0\n', "line 2, column 'a': ambiguous"),
    "ragged.csv": ('text,label\n"a\nb",0\nc,d,1\n', "line 4: 3 fields"),
    "open_quote.csv": ('label,text\n0,"a\n1,b\n', "line 2"),
    "duplicate.csv": ("a,a,label\n1,2,0\n", "duplicate column 'a'"),
    "damaged.csv": ("text\né\n".encode() + b"\xff\n", "line 3: invalid UTF-8"),
    "windows.csv": ("text\ncafé €\n".encode("cp1252"), "line 2: invalid UTF-8.*cp1252"),
    "wrapped.json": ('{"version": 1, "data": [{"text": "a"}, {"text": "b"}]}', "its field 'data'.*save only that list"),
    "comment.json": ('[\n# mine\n{"text": "a"}]', "line 2, character 1: invalid JSON.*comments"),
    "cyrillic.csv": ("text\nпривет\n".encode("cp1251"), "--encoding"),
    "empty.csv": ("", "no rows"),
    "unlabeled.csv": ("a,b\n1,2\n", "--label"),
    "two_labels.csv": ("text,topic,sentiment\na,b,c\n", "--label"),
    "broken.jsonl": ('{"text": "a"}\n{"text\n', "line 2: invalid JSON"),
    "surrogate.jsonl": ('{"text": "\\ud83d"}', "line 1, column 'text'"),
    "soft_labels.jsonl": ('{"text": "a", "labels": [0.1, 0.9]}', "line 1, column 'labels'"),
    "no_content.jsonl": ('{"messages": [{"role": "user"}]}', "line 1, column 'messages': message 1"),
    "truncated.csv.gz": (gzip.compress(CSV)[:-6], "cannot be read"),
    "corrupt.parquet": ("PAR1", "cannot be read"),
    "sheet.xlsx": ("x", "cannot be read"),
    "sheet.xls": ("x", "save it as .xlsx"),
    "letter.doc": ("x", "supported format"),
    "czech.csv": ("text\nchuť\n".encode("cp1250"), "--encoding"),
    "pickle.npz": (npz(X=np.array([[print]]), y=[0]), "objects"),
    "lengths.npz": (npz(X=np.eye(2), y=[0]), "shapes"),
    "nan.npz": (npz(X=[[0], [np.nan]], y=[0, 1]), "row 2, column 'X'.*not finite"),
    "bomb.npz": (npz(X=np.zeros((1000, 500)), y=np.zeros(1000)), "bomb"),
    "bomb.csv.gz": (gzip.compress(bytes(4_000_000)), "bomb"),
    "nested_bomb.zip": (zipped({"a.csv.gz": gzip.compress(bytes(4_000_000))}), "bomb"),
    "escape.zip": (zipped({"../a.csv": CSV}), "escapes"),
    "absolute.tgz": (tarred({"/a.csv": CSV}), "escapes"),
    "link.tgz": (tarred({"a.csv": b""}, tarfile.SYMTYPE), "link"),
    "corrupt.zip": (zipped({"cat/a.png": RED[:45], "cat/b.png": RED, "dog/c.jpg": b""}), "cat/a.png.*dog/c.jpg"),
    "concatenated.csv": (CSV + CSV, "line 4: the header is repeated"),
    "german_thousands.csv": ("a;b;label\n1,5;1.200;0\n3;950;1", "line 2, column 'b': ambiguous"),
    "only_thousands.csv": ("a;label\n950;0\n1.200;1\n15.000;0", "line 3, column 'a': ambiguous"),
    "unmarked.txt": ("hello world\n".encode("utf-16-le"), "UTF-16"),
    "two_labels.jsonl": ('{"text": "a", "label": 0, "label": 1}', "line 1.*duplicate column 'label'"),
    "two_labels.json": ('[{"text": "a", "label": 0, "label": 1}]', "duplicate column 'label'"),
    "absent_text.jsonl": ('{"text": "a"}\n{"txt": "b"}', "line 2, column 'text'"),
    "surrogate_key.jsonl": ('{"\\ud83d": 1, "label": 0}', "line 1"),
    "function.jsonl": (json.dumps({"messages": [CHAT[0], CHAT[1] | {"function_call": {"name": ""}}]}), "message 2"),
    "date.parquet": (parquet({"text": pa.array([2**31 - 1], pa.date32())}), "cannot be read"),
    "dictionary.parquet": (parquet({"text": pa.DictionaryArray.from_arrays([0] * 200, ["a" * 50_000])}), "bomb"),
    "header.npz": (zipped({"X.npy": b"\x93NUMPY\x01\x00\x04\x00{'a("}), "cannot be read"),
    "endless.npz": (npz(X=np.empty((10**15, 0))), "shapes"),
    "terminal.zip": (zipped({"cat/\x1b[2J.png": b""}), r"cat/\\x1b\[2J"),
    "stray.zip": (zipped({"cat/a.png": RED, "b.png": RED}), "b.png.*no label"),
}


@pytest.mark.parametrize("name", INVALID)
def test_errors_name_the_location(tmp_path, monkeypatch, name):
    monkeypatch.setattr(archives, "FREE_BYTES", 100_000)
    content, reason = INVALID[name]
    with pytest.raises(InvalidDataError, match=f"{name}.*{reason}"):
        create(write_files(tmp_path, {name: content}))


@pytest.mark.parametrize(
    ("header", "options", "expected"),
    [
        ("question,answer", {}, "prompt completion"),
        ("instruction,input,output,text,category", {}, "prompt prompt completion unused unused"),
        ("id,premise,hypothesis,Label", {}, "unused input input label"),
        ("votes,class,tweet", {}, "unused label input"),
        ("a,b,c", {"text": "a,b", "label": "c"}, "input input label"),
        ("a,b,c", {"prompt": "b", "completion": "a", "drop": ("c",)}, "completion prompt dropped"),
    ],
)
def test_roles(tmp_path, header, options, expected):
    data, _ = create(write_files(tmp_path, {"a.csv": f"{header}\n{header.upper()}"}), **options)
    roles = {column.name: column.role for column in data.columns}
    assert [roles.get(name, "dropped") for name in header.split(",")] == expected.split()


def test_plain_text_is_lossless(tmp_path):
    text = " a\r\n\n\né\rNA\n" * 5000 + "x" * 50_000
    assert "".join(named_values(create(write_files(tmp_path, {"a.txt": text}))[0])["text"]) == text


def test_tabular_features_are_standardized_and_mark_missing_values(tmp_path):
    data, _ = create(write_files(tmp_path, {"a.csv": "a,b,label\n10,x,10\n30,y,9\n,,9\n"}))
    np.testing.assert_equal(to_features(data.columns, list(data)), [[-1, 0, 1, 0], [1, 0, 0, 1], [0, 1, 0, 0]])


def test_image_modes_and_sizes(tmp_path):
    cases = {
        "a_gray_first.png": (picture(76, mode="L"), [76] * 3),
        "b_other_size.png": (picture(size=(12, 8)), [255, 0, 0]),
        "c_cmyk.jpg": (picture((0, 255, 255, 0), mode="CMYK", kind="JPEG"), [255, 0, 0]),
        "d_transparent.png": (picture((0, 0, 0, 0), mode="RGBA"), [255] * 3),
        "e_opaque.png": (picture((0, 0, 0, 255), mode="RGBA"), [0] * 3),
        "f_16_bit.png": (picture(100 * 257, mode="I;16"), [100] * 3),
        "g.HEIC": (RED_HEIC, [255, 0, 0]),
    }
    data, _ = create(write_files(tmp_path, {f"0/{name}": content for name, (content, _) in cases.items()}))
    pixels = to_features(data.columns, list(data))
    assert pixels.shape == (7, 3, 8, 8)
    np.testing.assert_allclose(pixels[:, :, 0, 0] * 255, [color for _, color in cases.values()], atol=2)


def test_exif_orientation_is_applied():
    image, exif = Image.new("RGB", (32, 32)), Image.Exif()
    image.paste("white", (0, 0, 16, 32))
    exif[0x0112] = 6
    pixels = np.asarray(images.decode(encoded(lambda file: image.save(file, "JPEG", exif=exif))))
    assert (pixels[4, 28, 0], pixels[28, 4, 0]) == (255, 0)


def test_pixel_bomb_is_rejected():
    with pytest.raises(InvalidDataError, match="exceeds"):
        images.decode(b"P5 50000 50000 255 ")


def test_files_that_are_left_out_are_reported(tmp_path):
    junk = (".DS_Store", "cat/._a.png", ".ipynb_checkpoints/a.png", "__MACOSX/cat/a.png", "dog/Thumbs.db", "dog/a.mov")
    data, report = create(write_files(tmp_path, {"cat/a.png": RED, "dog/a.png": BLUE} | dict.fromkeys(junk, RED)))
    assert (named_values(data), data.columns[1].names) == (PETS, ("cat", "dog"))
    assert "dog/a.mov" in report and "system files" in report


def test_unused_columns_are_left_out_or_reported_as_published(tmp_path):
    path = write_files(tmp_path, {"a.csv": "email,text,label\nme@example.com,hi,a"})
    assert "'email': not used for training, but published" in create(path, personal_data="keep")[1]
    data, report = create(path, keep_unused=False)
    assert list(data) == [{"text": "hi", "label": 0}] and "'email': not used for training, left out" in report


def test_unusable_table_columns_and_near_duplicate_classes_are_explained(tmp_path):
    path = tmp_path / "churn.csv"
    path.write_text("age,income,label\n" + "".join(f"{n},${n}00,{('yes', 'Yes', 'no')[n % 3]}\n" for n in range(400)))
    with pytest.raises(InvalidDataError, match="cannot read these columns: income"):
        create(path)
    assert "differ only in case" in create(path, drop=("income",))[1]


@not_on_windows("symbolic links for ordinary users")
def test_links_that_leave_the_folder_are_reported(tmp_path):
    write_files(tmp_path, {"private": "secret", "data/a.txt": "a"})
    (tmp_path / "data/b.txt").symlink_to(tmp_path / "private")
    assert "1 linked file(s) from outside the folder" in create(tmp_path / "data")[1]


@pytest.mark.parametrize("source", ["data", "data/train.csv"])
@not_on_windows("symbolic links for ordinary users")
def test_linked_image_is_reported_and_must_be_an_image(tmp_path, source):
    write_files(tmp_path, {"private": RED, "data/train.csv": "file,label\n.a.png,cat"})
    (tmp_path / "data/.a.png").symlink_to(tmp_path / "private")
    assert "linked files from outside the folder" in create(tmp_path / source)[1]
    (tmp_path / "private").write_text("secret")
    with pytest.raises(InvalidDataError, match=r"line 2, column 'file'.*links to"):
        create(tmp_path / source)


def test_unlabeled_rows_are_left_out_on_request(tmp_path):
    path = write_files(tmp_path, {"a.csv": "a,label\n1.5,0\n2,\n3,1\n4,NA\n"})
    with pytest.raises(InvalidDataError, match="--skip-unlabeled"):
        create(path)
    data, report = create(path, skip_unlabeled=True)
    assert named_values(data) == A and "left out 2 row(s) without a label" in report


def test_further_pages_of_an_image_are_reported(tmp_path):
    page = Image.new("RGB", (8, 8))
    scan = encoded(lambda file: page.save(file, "TIFF", save_all=True, append_images=[page]))
    assert "1 row(s) have several pages" in create(write_files(tmp_path, {"a/1.tif": scan, "b/1.png": RED}))[1]


def test_image_paths_cannot_leave_the_folder(tmp_path):
    write_files(tmp_path, {"private.png": RED, "data/metadata.csv": "file_name,label\n../private.png,cat"})
    with pytest.raises(InvalidDataError, match=r"column 'file_name' names files.*none was found"):
        create(tmp_path / "data")


def test_a_field_called_names_declares_no_classes(tmp_path):
    features = {"people": {"names": {"_type": "Value", "dtype": "string"}}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(pa.table(A | {"people": [{"names": "Ada"}] * 2}, metadata=metadata), tmp_path / "a.parquet")
    assert named_values(create(tmp_path / "a.parquet", drop=("people",))[0]) == A


@pytest.mark.parametrize(
    "digits", ["০১২৩৪৫৬৭৮৯", "٠١٢٣٤٥٦٧٨٩", "۰۱۲۳۴۵۶۷۸۹", "၀၁၂၃၄၅၆၇၈၉", "０１２３４５６７８９", "𞥐𞥑𞥒𞥓𞥔𞥕𞥖𞥗𞥘𞥙"]
)
def test_numbers_may_have_the_digits_of_any_script(tmp_path, digits):
    script = str.maketrans("0123456789", digits)
    rows = "age,weight,zip,label\n" + "18,\u22122\u066b5,007,1\n".translate(script) + "80,3,7,1\n"
    found = named_values(create(write_files(tmp_path, {"a.csv": rows}))[0])
    assert found == {"age": [18, 80], "weight": [-2.5, 3], "zip": ["007", "7"], "label": ["1", "1"]}
    with pytest.raises(InvalidDataError, match="ambiguous comma"):
        create(write_files(tmp_path, {"a.csv": 'pay,label\n"1,200",a\n'.translate(script)}))


def test_a_long_run_of_digits_does_not_hang_the_reader():
    almost_a_number = "1" * 200_000 + "x"  # in quadratic time, this would take over half an hour
    assert parse(almost_a_number) == (almost_a_number, None)
