"""The code on the card of an `mlp` or `cnn`: it reads cells and photos as Hydra does, and runs model.onnx.

People run this code, and a stranger may have named the columns and classes. So a recipe only selects among fixed
pieces, and the code takes every name from the model's metadata.
"""

from hydra_node.datasets.columns import with_role
from hydra_node.models.recipe import NetworkRecipe

ONNX_FILE = "model.onnx"

_OPENING = """\
# pip install {packages}
import {modules}
import numpy as np, onnxruntime, pandas as pd
{pillow}
session = onnxruntime.InferenceSession("{file}")
metadata = session.get_modelmeta().custom_metadata_map
COLUMNS = json.loads(metadata["columns"])
OUTPUTS = [output.name for output in session.get_outputs()]
"""
_TEXTS = """\
GAPS = json.loads(metadata["gaps"])  # the spellings of a missing value

def to_texts(cells):
    return ["" if pd.isna(cell) else unicodedata.normalize("NFC", str(cell).strip()) for cell in cells.tolist()]
"""
_READERS = {
    "category": """
def read_category(cells, column):
    return np.array(to_texts(cells), object)
""",
    "number": r"""
def read_number(cells, column):
    texts = ["nan" if text in GAPS else text for text in to_texts(cells)]
    like_thousands = [re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}(\.\d*)?", text) for text in texts if "," in text]
    if like_thousands and all(like_thousands) and cells.attrs.get("sep") != ";":
        raise ValueError("a comma may separate thousands or decimals")
    return np.array([float(text.replace(".", "").replace(",", ".") if "," in text else text) for text in texts])
""",
    "array": """
def read_array(cells, column):
    return np.array(cells.tolist(), np.float32).reshape(len(cells), *column["shape"])
""",
    "image": """
def read_image(files, column):  # for HEIC files, first call pi_heif.register_heif_opener()
    height, width = column["shape"][:2]
    photos = []
    for file in files:
        photo = ImageOps.exif_transpose(file if isinstance(file, Image.Image) else Image.open(file))
        if photo.mode[0] in "IF":  # 16 bits or floats
            peak = 1 if photo.mode == "F" else 65535
            photo = Image.fromarray(np.rint(np.asarray(photo, np.float32) * 255 / peak).astype(np.uint8))
        photo = Image.alpha_composite(Image.new("RGBA", photo.size, "white"), photo.convert("RGBA"))
        photos.append(photo.convert("RGB").resize((width, height), Image.Resampling.BILINEAR))
    return np.array(photos)
""",
}
_PREDICT_TABLE = r'''
def read_csv(path, **options):
    sep = max(",\t;|", key=lambda sep: pd.read_csv(path, sep=sep, nrows=0, **options).shape[1])
    table = pd.read_csv(path, sep=sep, dtype=str, keep_default_na=False, **options)  # keeps "007" and "NA"
    table.attrs["sep"] = sep
    return table

def predict(rows):
    """Predict a CSV file, a DataFrame, a list of dicts or one dict."""
    if isinstance(rows, (str, os.PathLike)):
        rows = read_csv(rows)
    elif not isinstance(rows, pd.DataFrame):
        rows = pd.DataFrame([rows] if isinstance(rows, (dict, pd.Series)) else list(rows), dtype=object)
    names = {{str(name).strip().casefold(): name for name in rows}}
    readers = {{{readers}}}
    inputs = {{}}
    for column in COLUMNS:
        name = column["name"]
        if name.strip().casefold() not in names:
            raise KeyError(f"the model needs the column {{name!r}}")
        cells = rows[name if name in rows else names[name.strip().casefold()]]
        try:
            inputs[column["input"]] = readers[column["kind"]](cells, column)
        except ValueError as error:
            raise ValueError(f"column {{name!r}}: {{error}}") from error
    {outputs} = session.run(OUTPUTS, inputs)
'''
_WARN = """\
    for column, is_unknown in zip([each for each in COLUMNS if each["kind"] == "category"], unknown.T):
        if is_unknown.any():
            examples = sorted(set(inputs[column["input"]][is_unknown]))[:5]
            warnings.warn(f"{column['name']!r}: {is_unknown.sum()} unknown value(s) read as missing: {examples}")
"""
# In parts, because the activations of a cnn take megabytes for each photo.
_PREDICT_LIST = '''
def predict(items):
    """Predict a list of {kind}s."""
    [column] = COLUMNS
    if isinstance(items, (str, os.PathLike)):
        items = [items]
    rows = items[column["name"]] if isinstance(items, pd.DataFrame) else pd.Series(list(items))
    batches = (read_{kind}(rows.iloc[start : start + 64], column) for start in range(0, len(rows), 64))
    results = [session.run(OUTPUTS, {{column["input"]: batch}}) for batch in batches]
    {outputs} = map(np.concatenate, zip(*results))
'''
_RETURN_CLASSES = """\
    result = pd.DataFrame(probabilities, rows.index, [f"p({name})" for name in json.loads(metadata["classes"])])
    result.insert(0, "label", label)
    return result
"""
_RETURN_NUMBERS = """\
    return pd.DataFrame({"value": value}, rows.index)
"""
_EXAMPLE_LISTS = {"image": '["photo.jpg"]', "array": 'np.load("arrays.npy")'}


def usage_code(recipe: NetworkRecipe) -> str:
    """Return Python code that defines `predict`, to be run in the exported folder."""
    inputs = with_role(recipe.columns, "input")
    kinds = [kind for kind in _READERS if any(column.kind == kind for column in inputs)]
    is_list = len(inputs) == 1 and inputs[0].kind in _EXAMPLE_LISTS
    has_photos = "image" in kinds
    opening = _OPENING.format(
        packages="onnxruntime pandas pillow" if has_photos else "onnxruntime pandas",
        modules="json, os" if is_list else "json, os, re, unicodedata, warnings",
        pillow="from PIL import Image, ImageOps\n" if has_photos else "",
        file=ONNX_FILE,
    )
    readers = [_READERS[kind] for kind in kinds]
    outputs = ["value"] if recipe.output_scaling else ["label", "probabilities"]
    ending = _RETURN_NUMBERS if recipe.output_scaling else _RETURN_CLASSES
    if "category" in kinds:
        outputs.append("unknown")
        ending = _WARN + ending
    targets = f"[{', '.join(outputs)}]"

    if is_list:
        pieces = [*readers, _PREDICT_LIST.format(kind=kinds[0], outputs=targets)]
        example = _EXAMPLE_LISTS[kinds[0]]
    else:
        by_kind = ", ".join(f'"{kind}": read_{kind}' for kind in kinds)
        pieces = [_TEXTS, *readers, _PREDICT_TABLE.format(readers=by_kind, outputs=targets)]
        example = '"rows.csv"'
    return "".join([opening, *pieces, ending, f"\n# print(predict({example}))"])
