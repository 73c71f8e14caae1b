"""Faulty recordings are doubted first and given the right reason, and an unusual voice is no fault."""

import msgspec
import numpy as np
import pytest

from hydra_node.protocol.campaigns.clip_quality import ClipFault, ClipMeasures, assess_clips

FAULTS = {
    ClipFault.SILENCE: {"level": -75.0, "above_noise": 2.0, "fit": 0.0},
    ClipFault.CLIPPING: {"clipped": 0.1},
    ClipFault.NOISE: {"above_noise": 6.0, "fade": 8.0, "fit": 0.5},
    ClipFault.CUT_OFF: {"seconds_per_letter": 0.03, "fade": 4.0, "fit": 1.6, "ending_fit": 0.0},
    ClipFault.WRONG_SENTENCE: {"fit": -0.2, "ending_fit": 0.0},
}


def voice(count: int, seed: int, pace=0.06, fit=3.5, above_noise=35.0, volume=0.0) -> list[ClipMeasures]:
    """Return the measures of one speaker's good clips."""
    random = np.random.default_rng(seed)
    return [
        ClipMeasures(
            seconds=5,
            seconds_per_letter=pace * random.lognormal(0, 0.1),
            level=volume - 15,
            above_noise=random.normal(above_noise, 2),
            spectrum=tuple(random.normal(volume - 30, 2, 4).tolist()),
            fit=random.normal(fit, 0.4),
            ending_fit=random.normal(fit, 0.5),
        )
        for _ in range(count)
    ]


def doubts_beside_others(clips: list[ClipMeasures]):
    """Return the doubts about one speaker's clips, and about those of three ordinary speakers."""
    doubts = assess_clips([*clips, *voice(150, seed=9)], ["own"] * len(clips) + ["a", "b", "c"] * 50)
    return doubts[: len(clips)], doubts[len(clips) :]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("good", "bad"), [(0, 1), (4, 1), (20, 20), (0, 300)])
def test_faulty_clips_come_first_with_their_reason_however_many_a_speaker_has(fault, good, bad):
    faulty = [clip.replace(**FAULTS[fault]) for clip in voice(bad, seed=1)]
    own, others = doubts_beside_others(faulty + voice(good, seed=2))
    assert {doubt.fault for doubt in own[:bad]} == {fault}
    assert {doubt.fault for doubt in own[bad:]} <= {ClipFault.NONE}
    assert min(doubt.score for doubt in own[:bad]) > np.quantile([doubt.score for doubt in others], 0.95)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_first_clip_of_a_campaign_is_judged(fault):
    [good] = voice(1, seed=1)
    assert assess_clips([good], [""])[0].fault is ClipFault.NONE
    assert assess_clips([good.replace(**FAULTS[fault])], [""])[0].fault is fault


@pytest.mark.parametrize(
    "traits", [{"pace": 0.046}, {"pace": 0.12}, {"fit": 1.7}, {"above_noise": 19.0}, {"volume": -30.0}], ids=str
)
def test_an_unusual_voice_is_no_fault(traits):
    own, others = doubts_beside_others(voice(100, seed=1, **traits))
    threshold = np.quantile([doubt.score for doubt in own + others], 0.8)
    rates = [np.mean([doubt.score > threshold for doubt in doubts]) for doubts in (own, others)]
    assert rates[0] < 2 * rates[1]
    for count in (1, 5):
        newcomer, _ = doubts_beside_others(voice(count, seed=1, **traits))
        assert {doubt.fault for doubt in newcomer} == {ClipFault.NONE}


@pytest.mark.parametrize("change", [{"spectrum": (-60.0, -55.0, -50.0, -10.0)}, {"seconds_per_letter": 0.2}])
def test_a_clip_unlike_its_speakers_others_is_an_outlier(change):
    first, *rest = voice(10, seed=1)
    own, _ = doubts_beside_others([first.replace(**change), *rest])
    assert [doubt.fault for doubt in own] == [ClipFault.OUTLIER] + [ClipFault.NONE] * 9


def test_without_a_model_no_sentence_is_doubted():
    ordinary, empty = assess_clips([ClipMeasures(seconds=3), ClipMeasures(seconds=0)], ["a", "a"])
    assert (ordinary.score, ordinary.fault) == (pytest.approx(0, abs=0.01), ClipFault.NONE)
    assert (empty.score, empty.fault) == (pytest.approx(1, abs=0.02), ClipFault.SILENCE)
    assert assess_clips([], []) == []


@pytest.mark.parametrize("field", ["seconds", "seconds_per_letter", "level", "clipped", "fit"])
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1e9])
def test_a_validator_cannot_send_an_unbounded_measure(field, value):
    with pytest.raises(msgspec.ValidationError):
        ClipMeasures.from_decoded({"seconds": 1.0, field: value})


@pytest.mark.parametrize("speakers", [1, 36_000])
def test_fifty_hours_are_judged_however_many_speakers_they_have(speakers):
    measures, names = voice(100, seed=1) * 360, [str(number % speakers) for number in range(36_000)]
    doubts = assess_clips(measures, names)
    assert len(doubts) == 36_000 and all(0 <= doubt.score <= 1 for doubt in doubts)
