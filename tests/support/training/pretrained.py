"""Tiny randomly initialized transformers models, saved as the hub would serve them."""

from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

CHAT_TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}</s>{% endfor %}{{ '<assistant>' if add_generation_prompt }}"
)
_ENCODER = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}


def save_model(kind: str, folder: Path, **config: object) -> Path:
    """Save a `bert`, `llama` (bfloat16, with a chat template), `gpt2`, `vit`, `resnet` or other tiny model."""
    torch.manual_seed(0)
    if kind == "whisper":
        return _save_whisper(folder)
    if kind == "wav2vec2-bert":
        sizes = {"hidden_size": 64, "num_hidden_layers": 4, "intermediate_size": 128, "conv_depthwise_kernel_size": 3}
        transformers.Wav2Vec2BertModel(transformers.Wav2Vec2BertConfig(**_ENCODER | sizes)).save_pretrained(folder)
        return folder
    text = {"vocab_size": 257, "max_position_embeddings": 96, "bos_token_id": 256, "eos_token_id": 256}
    settings = {
        "bert": _ENCODER | text | {"initializer_range": 0.3},
        "llama": _ENCODER | text | {"tie_word_embeddings": True},
        "gpt2": {"n_embd": 16, "n_layer": 1, "n_head": 2} | text,
        "vit": _ENCODER | {"image_size": 16, "patch_size": 8},
        "clip": {"vision_config": _ENCODER | {"image_size": 16, "patch_size": 8}, "text_config": _ENCODER | text},
        "swiftformer": {"image_size": 16, "depths": [2], "embed_dims": [16], "downsamples": [True]},
        "resnet": {"embedding_size": 8, "hidden_sizes": [16], "depths": [1]},
    }[kind]
    auto = transformers.AutoModelForCausalLM if kind in ("llama", "gpt2") else transformers.AutoModel
    model = auto.from_config(transformers.AutoConfig.for_model(kind, **settings | config))
    for layer in model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.running_var.fill_(0.75)  # as if pretrained
    model.to(torch.bfloat16 if kind == "llama" else torch.float32).save_pretrained(folder)
    _processor(kind).save_pretrained(folder)
    (folder / "README.md").write_text("---\nlicense: mit\n---\n")
    return folder


def _save_whisper(folder: Path) -> Path:
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    names = "endoftext startoftranscript en zh de translate transcribe startofprev notimestamps"
    ids = {name: token for token, name in enumerate(names.split(), len(alphabet))}
    tokenizer = transformers.WhisperTokenizer(vocab={letter: index for index, letter in enumerate(alphabet)}, merges=[])
    tokenizer.add_special_tokens({"additional_special_tokens": [f"<|{name}|>" for name in ids]})
    tokenizer.add_tokens(["<|0.00|>", "<|0.02|>"])
    tokens = {f"{role}_token_id": ids["endoftext"] for role in ("bos", "eos", "pad")}
    tokens["decoder_start_token_id"] = ids["startoftranscript"]
    sizes = {"layers": 1, "attention_heads": 2, "ffn_dim": 32}
    halves = {f"{half}_{name}": size for half in ("encoder", "decoder") for name, size in sizes.items()}
    config = transformers.WhisperConfig(vocab_size=len(tokenizer), d_model=32, init_std=0.1, **halves, **tokens)
    model = transformers.WhisperForConditionalGeneration(config)
    model.generation_config = transformers.GenerationConfig(
        is_multilingual=True,
        lang_to_id={f"<|{code}|>": ids[code] for code in ("en", "zh", "de")},
        task_to_id={task: ids[task] for task in ("translate", "transcribe")},
        no_timestamps_token_id=ids["notimestamps"],
        suppress_tokens=[alphabet.index(":")],
        begin_suppress_tokens=[alphabet.index("Ġ")],
        return_timestamps=False,
        **tokens,
    )
    for part in (model, tokenizer, transformers.WhisperFeatureExtractor()):
        part.save_pretrained(folder)
    return folder


def _processor(kind: str):
    if kind in ("vit", "clip", "swiftformer", "resnet"):
        return transformers.ViTImageProcessorPil(size={"height": 16, "width": 16}, image_mean=[0.4, 0.5, 0.6])
    if kind == "bert":
        words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "very", "film"]
        return transformers.BertTokenizer(vocab={word: index for index, word in enumerate(words)})
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: index for index, letter in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    template = CHAT_TEMPLATE if kind == "llama" else None
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>", chat_template=template)
