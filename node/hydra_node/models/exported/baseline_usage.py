"""The code that runs an exported baseline without Hydra, as its card shows it and as its `predict.py` holds it."""

from hydra_node.models.exported import transformers_usage, usage
from hydra_node.models.exported.baseline_model import BASELINE_FILE, MAX_NGRAM_CHARACTERS, NGRAM_LENGTHS, BaselineMethod
from hydra_node.models.recipe import NetworkRecipe, TransformersRecipe

_LOAD_ARRAYS = f"""\
import json
from safetensors import safe_open

file = safe_open("{BASELINE_FILE}", framework="numpy")
weight, bias = file.get_tensor("weight"), file.get_tensor("bias")
CLASSES = json.loads(file.metadata()["classes"])
"""
_NGRAMS = f"""\
# pip install safetensors scikit-learn
import unicodedata
from sklearn.feature_extraction.text import TfidfVectorizer
{_LOAD_ARRAYS}\
vectorizer = TfidfVectorizer(
    analyzer="char_wb",
    ngram_range={NGRAM_LENGTHS},
    sublinear_tf=True,
    preprocessor=lambda text: unicodedata.normalize("NFKC", text[:{MAX_NGRAM_CHARACTERS}]).casefold(),
    vocabulary=json.loads(file.metadata()["ngrams"]),
)
vectorizer.idf_ = file.get_tensor("idf")

def predict(*texts):  # one text for each input column
    features = vectorizer.transform([" ".join(texts)])
    return CLASSES[(weight[:, features.indices] @ features.data + bias).argmax()]
"""
_CLASSIFY_EMBEDDING = """\
    embedding = model.base_model(**inputs)[0][0].mean(dim=0).detach().numpy()
    return CLASSES[(weight @ embedding + bias).argmax()]
"""


def usage_code(recipe: NetworkRecipe | TransformersRecipe, method: BaselineMethod) -> str:
    """Return Python code that defines `predict` for a baseline, to be run in the exported folder.

    The function takes the same arguments as that of the job's trained model, whose `recipe` is given.
    """
    if isinstance(recipe, NetworkRecipe):
        return usage.usage_code()  # it runs a baseline too
    if method is BaselineMethod.NGRAMS:
        return _NGRAMS
    loading = transformers_usage.loading_code(recipe)
    return f"{loading}\n{_LOAD_ARRAYS}{transformers_usage.input_code(recipe)}{_CLASSIFY_EMBEDDING}"
