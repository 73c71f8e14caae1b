"""With a reference of one speaker, new voices are paid, and noise and copies are not."""

import shutil

import numpy as np
import pytest

from harness import voices
from harness.voices import VIEW, Utterance
from hydra_node.campaigns import reference
from hydra_node.campaigns.request import CampaignRequest
from hydra_node.datasets import audio
from hydra_node.protocol.scoring_models.catalog import SPEECH_ENCODER, ScoringModels, require_trusted
from hydra_validator.scoring import rule
from hydra_validator.scoring.feature_store import FeatureStore
from hydra_validator.scoring.item_scorer import SmallReferenceScorer
from hydra_validator.scoring.prompt_answers import Authorship
from hydra_validator.scoring.sound import spectrogram
from tests.support.hub import require_model

WORDS = ("ένα", "δύο", "τρία", "τέσσερα", "πέντε", "έξι", "επτά", "οκτώ")


def spoken(voice: str, texts=WORDS * 3) -> list[Utterance]:
    if not shutil.which(voices.SYNTHESIZER):
        pytest.skip(f"needs {voices.SYNTHESIZER}")
    random = np.random.default_rng(list(voice.encode()))
    return [Utterance(voices.say(text, "el", voice, random), text) for text in texts]


def phoned(voice: str, texts=WORDS * 3) -> list[Utterance]:
    return voices.changed(spoken(voice, texts), voices.on_a_phone, np.random.default_rng(list(voice.encode())))


def static(texts) -> list[Utterance]:
    random = np.random.default_rng(1)
    return [Utterance(voices.to_clip(random.normal(size=4000)), text) for text in texts]


@pytest.mark.slow
def test_the_spectrogram_is_whispers_within_the_telephone_band():
    from transformers import WhisperFeatureExtractor

    [(clip, _)] = static("a")
    extracted = WhisperFeatureExtractor()(audio.to_waveform(clip), sampling_rate=audio.SAMPLE_RATE, max_length=4000)
    theirs = 40 * extracted["input_features"][0].T
    ours = spectrogram.to_levels(spectrogram.to_mel(spectrogram.power_spectrum(clip)[::2])) / spectrogram.DECIBEL
    assert np.ptp(ours[2:23, :60] - theirs[2:23, :60]) < 0.3  # decibels


def test_the_sponsor_learns_when_transcripts_go_unchecked():
    words, sentences = voices.to_items(static(WORDS * 3)), voices.to_items(static(map(str, range(24))))
    assert not reference.has_unchecked_transcripts(VIEW, words, has_encoder=True)
    assert reference.has_unchecked_transcripts(VIEW, words, has_encoder=False)
    assert reference.has_unchecked_transcripts(VIEW, sentences, has_encoder=True)
    notes = []
    reference.plan_checks(notes.append, VIEW, words, CampaignRequest(reference="words", encoder="none"))
    assert "does not depend on whether a transcript matches" in notes[0]


@pytest.mark.slow
def test_without_a_model_new_voices_are_paid_unchecked_and_cheats_are_not():
    known, new = spoken("m1"), phoned("f2")
    changes = voices.COPIES | voices.NOISES
    random = np.random.default_rng(1)
    cheats = [voices.changed(known[:6] + new[:6], change, random) for change in changes.values()]
    honest, *others = voices.score(known, [new, *cheats], ScoringModels())
    assert voices.pay(honest) >= 0.9
    assert len(honest.unchecked) == sum(honest.accepted)
    assert dict(zip(changes, map(voices.pay, others), strict=True)) == dict.fromkeys(changes, 0)


@pytest.mark.slow
def test_the_default_model_checks_the_transcripts_that_recur_and_survives_any_clip():
    known = spoken("m1")
    require_model(SPEECH_ENCODER)
    located = reference.locate_models(VIEW, "", "", print)
    require_trusted(reference.read_located(located))
    wrong = voices.mistranscribed(spoken("m3"), np.random.default_rng(1))
    sentence = " ".join(WORDS * 2)
    extremes = [
        Utterance(np.full(size, level, np.int16), WORDS[0])
        for size in (1, 700, audio.MAX_SAMPLES)
        for level in (0, -(2**15))
    ]
    lots = [phoned("f4", [sentence, *WORDS * 2]), wrong, extremes]
    models = ScoringModels.load(reference.read_located(located), VIEW.modality)
    honest, liar, hostile = voices.score(known, lots, models)
    assert voices.pay(honest) >= 0.9
    assert honest.unchecked == (0,)
    assert not liar.score and rule.LABEL_MISMATCH in liar.reasons
    assert set(hostile.reasons) == {rule.INCOHERENT}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [0, 1])
def test_no_example_is_needed_to_refuse_a_blank_or_copied_recording(examples):
    new = phoned("f2", WORDS[:1])
    faster = voices.changed(new, voices.COPIES["10% faster"], np.random.default_rng(1))
    lots = map(voices.to_items, (new, new, faster, static(WORDS[:1])))
    store = FeatureStore()
    known = voices.to_items(spoken("m1", WORDS[:1]))[:examples]
    scorer = SmallReferenceScorer(VIEW, Authorship.CONTRIBUTOR, known, store)
    reasons = [scorer.score(lot, scorer.encode(lot), is_invited=True).reasons[0] for lot in lots]
    assert reasons == ["", rule.EXACT_DUPLICATE, rule.NEAR_DUPLICATE, rule.INCOHERENT]
