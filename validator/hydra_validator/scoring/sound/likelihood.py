"""Does a recording say its sentence? Whisper can tell, even in a language that it cannot transcribe.

The likelihood of a sentence mostly reflects how familiar its spelling is. So the sentence is scored twice: given the
recording, and given the same recording with its syllables in reverse order. The two have the same voice, microphone and
length, so the difference between the scores is what the model gains from hearing the right sounds in the right order.
For a wrong sentence, that gain is about 0.

Whisper has hardly seen most scripts and accents: in Amharic or Bengali letters, the right sentence gains nothing
either. So every sentence is first spelled in plain Latin letters, whose sounds Whisper knows from many languages.

This module imports torch. Its results are advice, and are computed in ordinary floating point.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import safetensors.torch
import tokenizers
import torch
import transformers
from anyascii import anyascii
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import gelu

from hydra_node.compute import pretrained
from hydra_node.datasets.audio import MAX_SAMPLES, SAMPLE_RATE, Clip

# Swahili spells as it sounds, with the values that most romanizations give to the letters.
_DEFAULT_LANGUAGE = "sw"
_SYLLABLE = SAMPLE_RATE * 15 // 100  # samples
_PADDING = SAMPLE_RATE // 2  # samples of silence after a clip, by which Whisper knows that the speech has ended
_PEAK = 0.5  # of full scale
# A token competes only with the most frequent ones, which come first. Scoring all 52,000 would triple the decoder's
# time, and separates right from wrong sentences no better.
_RIVAL_TOKENS = 4096
# More tokens than anybody can say are not read, so a short clip with a huge sentence costs little.
_SPARE_TOKENS, _TOKENS_PER_SECOND = 32, 16


class SentenceScorer:
    """Estimates with a Whisper model whether a recording says the sentence that its speaker was asked to read.

    Attributes:
        prefix: The special tokens that precede a transcript.
        rivals: The embeddings (`_RIVAL_TOKENS`, width) of the most frequent tokens, with which each token is compared.
    """

    def __init__(self, files: Mapping[str, bytes], languages: Sequence[str]) -> None:
        """Load a Whisper model that estimates whether a recording says its sentence.

        This turns off torch's oneDNN backend for the whole process. Its cached kernels for each length of clip would
        take hundreds of megabytes, and save no time. It also limits torch to one thread, because threads spin while
        they wait for each other. On a busy machine, two took several times the CPU time of one.

        Args:
            files: The contents of config.json, model.safetensors and tokenizer.json, by file name.
            languages: The campaign's ISO 639 codes. The first that Whisper knows is used, or else Swahili.

        Raises:
            UnsupportedModelError: The files are not those of a Whisper model.
        """
        torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
        torch.set_num_threads(1)
        with pretrained.translate_library_errors("load the speech model"):
            config = pretrained.parse_config(files["config.json"])
            tensors = safetensors.torch.load(files["model.safetensors"])
            size = sum(each.numel() for each in tensors.values())
            model: Any = pretrained.build_model(transformers.WhisperModel, config, tensors, 2 * size)
            self.tokenizer = tokenizers.Tokenizer.from_buffer(files["tokenizer.json"])
        self.model: Any = model.eval().requires_grad_(False)
        # The embeddings are half of the model, and Whisper was published with 16 bits, so this loses nothing.
        embeddings = model.decoder.embed_tokens.half().weight
        self.rivals: Tensor = embeddings[:_RIVAL_TOKENS].float()

        special = {token.content: number for number, token in self.tokenizer.get_added_tokens_decoder().items()}
        language = next((code for code in languages if f"<|{code}|>" in special), _DEFAULT_LANGUAGE)
        names = [f"<|{name}|>" for name in (language, "transcribe", "notimestamps")]
        self.prefix = [config.decoder_start_token_id, *(special[name] for name in names if name in special)]
        self.extractor: Any = transformers.WhisperFeatureExtractor(feature_size=config.num_mel_bins)

    @torch.inference_mode()
    def gains(self, clip: Clip, sentence: str) -> NDArray[np.float32]:
        """Return for each token of a sentence how much evidence a recording gives that it is said, in nats.

        The gain is the token's log-likelihood given the recording, less that given the recording with its syllables in
        reverse order. It is about 0 for a wrong sentence.

        Args:
            clip: At least one sample at 16 kHz.
            sentence: A text in any script. One without any word has a single gain, which is 0.
        """
        # Leaving out punctuation also keeps a sentence from naming a special token, such as <|endoftext|>.
        words = " ".join(re.findall(r"[a-z0-9']+", anyascii(sentence).lower()))
        if not words:
            return np.zeros(1, np.float32)
        sayable = _SPARE_TOKENS + _TOKENS_PER_SECOND * len(clip) // SAMPLE_RATE
        limit = min(sayable, self.model.config.max_target_positions - len(self.prefix))
        tokens = self.tokenizer.encode(f" {words}", add_special_tokens=False).ids[:limit]
        syllables = np.split(clip, range(_SYLLABLE, len(clip), _SYLLABLE))
        scrambled = np.concatenate(syllables[::-1])
        heard = self._log_likelihoods(tokens, self._encode(clip))
        by_chance = self._log_likelihoods(tokens, self._encode(scrambled))
        return (heard - by_chance).numpy()

    def _encode(self, clip: Clip) -> Tensor:
        """Return the encoder's states (1, time, width). The encoder's own `forward` would insist on 30 seconds."""
        waveform = clip.astype(np.float32)
        waveform *= _PEAK / max(1, np.abs(waveform).max())
        length = min(len(clip) + _PADDING, MAX_SAMPLES)
        features = self.extractor(waveform, sampling_rate=SAMPLE_RATE, max_length=length, return_tensors="pt")
        encoder = self.model.encoder
        states = gelu(encoder.conv2(gelu(encoder.conv1(features.input_features)))).transpose(1, 2)
        states = states + encoder.embed_positions.weight[: states.shape[1]]
        for layer in encoder.layers:
            states = layer(states, None)
        return torch.as_tensor(encoder.layer_norm(states))

    def _log_likelihoods(self, tokens: list[int], sound: Tensor) -> Tensor:
        """Return the log-likelihood (tokens,) of each token among its rivals, given the sound and the tokens before."""
        decoder = self.model.decoder
        embedded = decoder.embed_tokens(torch.tensor(self.prefix + tokens)).float()
        output = decoder(inputs_embeds=embedded[None, :-1], encoder_hidden_states=sound, use_cache=False)
        states = output.last_hidden_state[0, -len(tokens) :]
        own: Tensor = (states * embedded[-len(tokens) :]).sum(dim=1)
        rivals = (states @ self.rivals.T).logsumexp(dim=1)
        # Counting the token itself keeps the result below 0 for a rare token, which is not among the rivals.
        return own - torch.logaddexp(own, rivals)
