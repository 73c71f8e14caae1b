"""Assemble the Python code with which people run an export without Hydra. The model card and `predict.py` hold it.

The code defines a function `predict`, which prepares an input as the job did. A default transformers pipeline does not:
it reads texts beyond the job's limit, and discards a photo's transparency. People run this code, so it consists only of
fixed pieces, and no text from the job's sponsor enters it but the checked names of a translator's languages.
"""

import re
from importlib import resources

from hydra_node.datasets import languages
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.exporting.card import escape_markdown
from hydra_node.models.exported.baseline_model import BASELINE_FILE, BaselineMethod
from hydra_node.models.recipe import ADAPTER_FOLDER, NetworkRecipe, PromptFormat, Task, TransformersRecipe

_SHARED_IMPORT = re.compile(r"^from (hydra_node[\w.]+)\.(\w+) import .+\n", re.MULTILINE)
_LOAD_TEXT_MODEL = """\
# pip install torch transformers
from transformers import {auto_class}, AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained(".")
model = {auto_class}.from_pretrained(".")
"""
_LOAD_IMAGE_MODEL = """\
# pip install pillow torch transformers
import numpy as np
from PIL import Image, ImageOps
from transformers import AutoImageProcessor, {auto_class}

processor = AutoImageProcessor.from_pretrained(".", backend="pil")
model = {auto_class}.from_pretrained(".")
"""
_LOAD_SPEECH_MODEL = """\
# pip install av torch transformers
from transformers import {auto_class}, AutoProcessor, logging

logging.set_verbosity_error()  # Whisper's `generate` warns of its own use of a deprecated argument
processor = AutoProcessor.from_pretrained(".")
model = {auto_class}.from_pretrained(".")
"""
_TRANSCRIBE = """

def predict(path):
    return transcribe(model, processor, [read_sound(path)])[0]
"""
_FASTER_WHISPER = """\
The model writes the language of its training transcripts, and may be unable to write letters or digits that those lack.
The `language` in `generation_config.json` is only a token that it was trained with, and can name another language.

The model also runs in [faster-whisper](https://github.com/SYSTRAN/faster-whisper). Convert it once, in its folder:
```sh
pip install faster-whisper
ct2-transformers-converter --model . --output_dir faster --copy_files tokenizer.json preprocessor_config.json
```
Then run the following after the functions above. With its own defaults, faster-whisper would guess the language, write
timestamps, and choose among tokens on which the model was not trained:
```python
import json, pathlib
import faster_whisper

lengths = json.loads(pathlib.Path("config.json").read_bytes())["clip_lengths"]
lengths["tokens_per_second"] *= 2  # faster-whisper writes only half of the tokens that it is allowed
settings = json.loads(pathlib.Path("generation_config.json").read_bytes())
options = dict(language=settings.get("language"), suppress_tokens=settings["suppress_tokens"], suppress_blank=False)
options |= dict(without_timestamps=True, beam_size=1, temperature=0, no_speech_threshold=None)
fast_model = faster_whisper.WhisperModel("faster", compute_type="float32")

def predict_faster(path):
    texts = []
    for piece in split_at_pauses(read_sound(path), lengths):
        segments, _ = fast_model.transcribe(amplify(piece), max_new_tokens=token_limit(piece, lengths), **options)
        texts += [segment.text for segment in segments]
    return "".join(texts).strip()
```
"""
_RUN_CTC = """

recognizer = Recognizer(".")

def predict(path):
    return recognizer.transcribe(read_sound(path))
"""
_ONNX = """\
The model writes only the letters of its training transcripts, without the punctuation around words. If the folder has
`ngrams.arpa`, that file holds the words of any word lists, and the sequences of letters that several transcripts or
written lines share. If its owner has asked for the full n-grams, it spells out all of those texts.
`transformers.pipeline("automatic-speech-recognition", ".")` also runs the model on a clip of a second or more, but
without the n-grams.

For a small machine, convert the model once to [ONNX Runtime](https://onnxruntime.ai), with weights in 8 bits. Run this
in its folder, after the code above:
```python
# pip install onnx onnxruntime onnxscript
import torch, transformers
from onnxruntime.quantization.matmul_nbits_quantizer import MatMulNBitsQuantizer

model = transformers.AutoModelForCTC.from_pretrained(".", attn_implementation="eager")
frames = torch.export.Dim("frames", min=MIN_FRAMES, max=3000)
converted = torch.onnx.export(model, (torch.zeros(1, 100, 160),), dynamic_shapes=({1: frames},), verbose=False)
quantizer = MatMulNBitsQuantizer(converted.model_proto, bits=8, is_symmetric=True, accuracy_level=4)
quantizer.process()
quantizer.model.save_model_to_file("model.onnx")
```
That machine needs neither torch nor `model.safetensors`. Give it the code above, with this in place of the line
that defines `recognizer`:
```python
# pip install av onnxruntime transformers
import onnxruntime

session = onnxruntime.InferenceSession("model.onnx")
recognizer = Recognizer(".", lambda features: session.run(None, {"input_features": features})[0])
```
"""
_READ_TEXT = """
def predict(*texts):  # one text for each input column
    inputs = tokenizer(*texts, truncation=True, return_tensors="pt")
"""
_READ_IMAGE = """
def predict(path):
    image = ImageOps.exif_transpose(Image.open(path))
    if image.mode[0] in "IF":  # 16 bits, or floating point
        peak = 1 if image.mode == "F" else 65535
        image = Image.fromarray(np.rint(np.asarray(image, "float32") * 255 / peak).astype("uint8"))
    image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    inputs = processor(image.convert("RGB"), return_tensors="pt")
"""
_BEST_CLASS = "    return model.config.id2label[model(**inputs).logits.argmax().item()]\n"
_NUMBER = "    return model(**inputs).logits.item()\n"
_RUN_CHATBOT = """
if model.num_parameters() < 2e9:
    model.float()  # as it was scored; most CPUs are also several times slower in 16 bits
chatbot = Chatbot(model, tokenizer, {prompt_format!a}, {instruction!a})
encode, predict = chatbot.encode, chatbot.predict  # both take a text, or a list of messages
"""
_ADAPTER = """\
The folder `{folder}` holds only what was trained. Replace `BASE MODEL` with the base model that is named above.
If that is an earlier job or export, use its export at that step, and not the pretrained model from which it started:
```python
from peft import PeftModel
from transformers import AutoConfig, {auto_class}{imports}

config = AutoConfig.from_pretrained(".")
base = {auto_class}.from_pretrained(
    "BASE MODEL", config=config, dtype="float32", {option}
)
model = PeftModel.from_pretrained(base, "{folder}")
```
"""
_LOAD_ARRAYS = f"""\
import json
from safetensors import safe_open

file = safe_open("{BASELINE_FILE}", framework="numpy")
weight, bias = file.get_tensor("weight"), file.get_tensor("bias")
CLASSES = json.loads(file.metadata()["classes"])
"""
_NGRAM_SCORES = """\
NGRAMS = int(file.metadata()["buckets"]), file.get_tensor("bucket"), file.get_tensor("idf")

def predict(*texts):  # one text for each input column
    features, values = weigh_ngrams(" ".join(texts), *NGRAMS)
    scores = weight[:, features] @ values + bias
"""
_EMBEDDING_SCORES = """\
    embedding = model.base_model(**inputs)[0][0].mean(dim=0).detach().numpy()
    scores = weight @ embedding + bias
"""
_BASELINE_CLASS = "    return CLASSES[scores.argmax()]\n"
_BASELINE_NUMBER = "    return scores.item()\n"


def prediction_code(recipe: NetworkRecipe | TransformersRecipe, baseline_method: BaselineMethod | None = None) -> str:
    """Return Python code that defines the function `predict` of an export, to be run in the exported folder.

    Args:
        recipe: The recipe of the job's model.
        baseline_method: The kind of baseline, if the export holds the baseline instead of the trained model.
    """
    if isinstance(recipe, NetworkRecipe):  # this code runs a baseline too
        code = _copy_of("small_model")
        return f'# pip install pandas pillow safetensors{code}\n\npredict = Predictor.load(".").predict\n'
    answer = _BASELINE_NUMBER if recipe.output_scaling else _BASELINE_CLASS
    if baseline_method is BaselineMethod.NGRAMS:
        return f"# pip install numpy safetensors{_copy_of('ngrams')}\n\n{_LOAD_ARRAYS}{_NGRAM_SCORES}{answer}"
    if recipe.ctc:
        return f"# pip install av torch transformers{_copy_of('ctc_decoding')}{_RUN_CTC}"
    templates = {Task.IMAGE_CLASSIFICATION: _LOAD_IMAGE_MODEL, Task.TRANSCRIPTION: _LOAD_SPEECH_MODEL}
    loading = templates.get(recipe.task, _LOAD_TEXT_MODEL).format(auto_class=recipe.task.traits.auto_class)
    if recipe.task.generates:
        return loading + _generating_code(recipe)
    reading = _READ_IMAGE if recipe.task is Task.IMAGE_CLASSIFICATION else _READ_TEXT
    if baseline_method:
        return f"{loading}\n{_LOAD_ARRAYS}{reading}{_EMBEDDING_SCORES}{answer}"
    return loading + reading + (_NUMBER if recipe.output_scaling else _BEST_CLASS)


def describe_usage(recipe: TransformersRecipe) -> str:
    """Return the Markdown section of a model card that shows how to run a trained transformers model without Hydra."""
    code = f"```python\n{prediction_code(recipe)}```\n"
    faster = _ONNX if recipe.ctc else _FASTER_WHISPER if recipe.task is Task.TRANSCRIPTION else ""
    return "\n".join(filter(None, (_introduction(recipe), code, faster, _adapter_usage(recipe))))


def _adapter_usage(recipe: TransformersRecipe) -> str:
    if not recipe.has_adapter:
        return ""
    if recipe.task.generates:
        imports, option = ", GenerationConfig", 'generation_config=GenerationConfig.from_pretrained(".")'
    else:
        imports, option = "", "ignore_mismatched_sizes=True"  # the adapter replaces the head
    auto_class = recipe.task.traits.auto_class
    return _ADAPTER.format(folder=ADAPTER_FOLDER, auto_class=auto_class, imports=imports, option=option)


def _copy_of(module: str, package: str = "hydra_node.models.exported") -> str:
    """Return a module's code without its docstring. An import from Hydra becomes that module's code."""
    source = resources.files(package).joinpath(f"{module}.py").read_text(encoding="utf-8")
    _, _, code = source.split('"""', 2)
    return _SHARED_IMPORT.sub(lambda found: _copy_of(found[2], found[1]), code)


def _introduction(recipe: TransformersRecipe) -> str:
    text = "Run this code in the model's folder, and call `predict`."
    kinds = ("image",) if recipe.task is Task.IMAGE_CLASSIFICATION else ("text", "messages", "audio")
    inputs = [each for each in recipe.columns if each.role in ("input", "prompt") and each.kind in kinds]
    prompts = [each for each in inputs if each.role == "prompt"]
    if inputs:
        names = ", ".join(repr(each.name) for each in prompts or inputs)
        joined = ", joined by an empty line" if len(prompts) > 1 else ""
        text += f" Input columns: {escape_markdown(names)}{joined}."
    for column in with_role(recipe.columns, "system"):
        form = "as a system message" if recipe.prompt_format is PromptFormat.CHAT else "followed by an empty line"
        text += f" The column {escape_markdown(repr(column.name))} comes first, {form}."
    if with_role(recipe.columns, "tools"):
        text += " To offer tools, pass their schemas to `apply_chat_template` as `tools`."
    if instruction := languages.instruction(recipe.columns):
        text += f" It puts `{instruction.strip()}` and an empty line before each text, as in training."
    return text


def _generating_code(recipe: TransformersRecipe) -> str:
    if recipe.task is Task.TRANSCRIPTION:
        return _copy_of("whisper_decoding") + _TRANSCRIBE
    style = {"prompt_format": str(recipe.prompt_format), "instruction": languages.instruction(recipe.columns)}
    return f"{_copy_of('chatting')}\n{_RUN_CHATBOT.format(**style)}"
