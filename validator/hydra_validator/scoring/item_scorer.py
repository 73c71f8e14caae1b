"""Score the items of one submission after another, by asking of each whether it is new, valid and needed.

Copies and noise are refused from anybody. An item's topic and label are judged only as far as the reference set knows
its class and the encoder its language. An invited contributor is believed where it merely differs from the reference.

An item's *need* measures how little the reference set has of its kind. The greater it is, the more the item earns.
Anybody can make an item that is far from the reference, by inventing or spoiling it. So need raises the pay of invited
contributors only.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.languages import NO_LANGUAGE, identify
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.campaigns.unchecked_cases import OTHER_TRANSCRIPT, UncheckedCases, sorted_by_digest
from hydra_node.protocol.scoring_models.catalog import ScoringModels
from hydra_validator.scoring import coherence, rule
from hydra_validator.scoring.anomaly import AnomalyDetector, TableTopic, TopicBoundary
from hydra_validator.scoring.copies.duplicates import DuplicateIndex
from hydra_validator.scoring.copies.repeats import Repeats, chance_of_match, keys_of
from hydra_validator.scoring.encoders import Encoder
from hydra_validator.scoring.encoders.images import ImageEncoder
from hydra_validator.scoring.encoders.speech import SpeechEncoder
from hydra_validator.scoring.encoders.tables import TableEncoder
from hydra_validator.scoring.encoders.texts import TextEncoder
from hydra_validator.scoring.feature_store import FeatureStore
from hydra_validator.scoring.labels import LabelChecker, LabelRange, LabelVerdict, TranscriptChecker
from hydra_validator.scoring.neighbors import nearest, squared_distances
from hydra_validator.scoring.prompt_answers import Authorship
from hydra_validator.scoring.rare_labels import reject_rare_labels
from hydra_validator.scoring.rows import Features, Integers, Mask, Rows, Values

Reasons = NDArray[np.object_]
"""For each item, why it is rejected, or "" if it is not."""
Signal = Callable[[Rows, Rows], Mask]
"""A check for noise, as in `coherence`. It takes the reference and one submission, and returns a mask of rejections."""
_UNRELIABLE = 1 / 6  # the share of wrong labels beyond which those that cannot be checked are not believed
_SAMPLE = 1024  # reference items that a `Signal` sees

_NEIGHBORS, _NEED_SAMPLE = 5, 256


class ScoredItems(NamedTuple):
    """The verdicts on the `n` examined items of one submission. Each field has the shape (n,).

    Attributes:
        buckets: The item's score, or 0 if it is rejected.
        reasons: Why the item is rejected, or "" if it is accepted.
        unchecked: Whether the item is accepted although the scorer could not judge it.
        anomaly: How unlike the reference set the item is.
        novelty: How far the item is from being a copy. Below 1, it is suspicious.
    """

    buckets: Integers
    reasons: Reasons
    unchecked: Mask
    anomaly: Integers
    novelty: Values


class ItemScorer:
    """Applies all checks to the items of a campaign's submissions: for copies, topic, noise and wrong labels.

    It remembers the accepted items, so submissions must be scored in the order of their commitments on chain.

    Args:
        whole_reference: The sponsor's clean examples, with their repeats.
        encoder: Turns items into features.
        exempt: The classes and languages that the reference set knows too little to judge.
        authorship: Who provides the content of an item.
        seed: A random seed that contributors do not know.
        store: The cache of features.
    """

    def __init__(
        self,
        whole_reference: Sequence[Item],
        encoder: Encoder,
        exempt: UncheckedCases,
        authorship: Authorship,
        *,
        seed: int,
        store: FeatureStore,
    ) -> None:
        """Fit all checks on the reference set."""
        self.view = view = encoder.view
        self.encoder = encoder
        self.exempt = exempt
        self.authorship = authorship
        self.seed = seed
        items = sorted_by_digest(view, whole_reference)
        reference = store.rows(items, encoder.encode)
        self.sample = self._in_context(reference.take(slice(_SAMPLE)), items[:_SAMPLE])

        # New?
        self.seen = set(map(view.content_digest, items))
        numbers = len(encoder.center) if isinstance(encoder, TableEncoder) else reference.appearance.shape[1]
        if isinstance(encoder, SpeechEncoder):
            self.duplicates = DuplicateIndex.of_recordings(reference, store)
        else:
            self.duplicates = DuplicateIndex.fit(reference, numbers, store)
        self.repeats = _fit_repeats(whole_reference, items, reference, encoder)

        # Valid?
        self.detector = AnomalyDetector(reference.features, seed)
        if isinstance(encoder, TableEncoder):
            self.topic: TopicBoundary | TableTopic = TableTopic(reference.features[:, :numbers])
        else:
            are_embeddings = encoder.models.encoder is not None
            self.topic = TopicBoundary(reference, exempt.rare_classes, are_embeddings=are_embeddings)
        self.unreadable = encoder.models.unreadable(exempt.languages) if isinstance(encoder, TextEncoder) else []
        self.signals = [] if authorship is Authorship.SPONSOR else _signals(encoder, self.unreadable)
        classes = 1 + len(encoder.classes) if isinstance(encoder, SpeechEncoder) else view.classes
        self.labels = _fit_labels(encoder, reference) if classes - len(exempt.rare_classes) > 1 else None
        self.label_range = LabelRange.fit(view, items)

        # Needed?
        self.need = NeedEstimator(reference, classes)

    def encode(self, items: Sequence[Item]) -> Rows:
        """Encode well-formed items as the features that `score` takes."""
        return self.encoder.encode(items)

    def score(self, items: Sequence[Item], rows: Rows, *, is_invited: bool) -> ScoredItems:
        """Decide which items of the next submission are accepted and what they earn, and remember the accepted ones.

        Args:
            items: The submission's well-formed items. There must be at least one.
            rows: The same items as `encode` returns them.
            is_invited: Whether the sponsor vouches for the contributor, which relaxes some checks and allows a bonus.
        """
        rows = self._in_context(rows, items)
        foreign = np.isin(rows.language, self.exempt.languages[1:])
        unreadable = np.isin(rows.language, self.unreadable)
        unchecked = rows.rare | foreign
        reasons = np.full(len(rows), "", dtype=object)
        anomaly = self.detector.score(rows.features)

        # New? Copies go first, or they would vouch for their sources and dilute the evidence against junk.
        repeated, copies, novelty = self._find_copies(items, rows, translatable=foreign & ~unreadable)
        reasons[copies] = rule.NEAR_DUPLICATE
        reasons[repeated] = rule.EXACT_DUPLICATE

        # Valid? Later reasons replace earlier ones, so that the most basic fault is named.
        # The order is secret, since some checks compare an item with others of its submission by position.
        fresh = np.random.RandomState(self.seed).permutation(np.flatnonzero(~repeated))
        readable = fresh[~(copies | unreadable)[fresh]]
        labels = np.full(len(rows), LabelVerdict.PLAUSIBLE)
        labels[readable] = self._judge_labels(rows.take(readable), is_invited=is_invited)
        reasons[labels == LabelVerdict.REJECTED] = rule.LABEL_MISMATCH

        has_known_topic = self._has_known_topic(rows, unreadable, is_invited=is_invited)
        examined = np.flatnonzero(has_known_topic & ~copies)
        off_topic = self.topic.reject(rows.take(examined), anomaly[examined] > self.detector.unfamiliar)
        reasons[examined[off_topic]] = rule.OUT_OF_DISTRIBUTION
        if len(fresh):
            for reason, signal in self.signals:
                reasons[fresh[signal(self.sample, rows.take(fresh))]] = reason
        absurd = rows.absurd & (self.authorship is not Authorship.SPONSOR)
        if self.label_range:
            absurd |= self.label_range.find_absurd(items)
        reasons[(self.topic.find_unrelated(rows) & has_known_topic) | absurd] = rule.OUT_OF_DISTRIBUTION

        # Repeats that chance explains count neither for nor against a submission, and stay if its new items do.
        recurring = self._find_recurring(rows, reasons, is_invited=is_invited)
        counted = ~repeated & ~recurring
        vouched_for = counted & (~unchecked | is_invited)
        verdict = rule.judge_submission(
            Counter(reasons[counted]), Counter(reasons[vouched_for]), int(recurring.sum()), is_invited=is_invited
        )
        reasons[reasons == ""] = verdict.reason
        is_new = reasons == ""
        if not verdict.reason:
            reasons[recurring] = ""

        # Only accepted items are remembered, so a mislabeled early copy takes nothing from its owner.
        accepted = reasons == ""
        self.duplicates.add(rows.take(is_new))
        if self.repeats:
            self.repeats.add(rows.take(accepted))
        self.seen.update(self.view.content_digest(items[place]) for place in np.flatnonzero(accepted).tolist())

        # Needed?
        need = self.need.measure(rows) if is_invited else np.zeros(len(rows))
        buckets = rule.buckets(need, novelty, verdict.retained)
        buckets[labels == LabelVerdict.IMPLAUSIBLE] = 1
        unchecked |= np.array([self.exempt.has_unchecked_part(self.view, item) for item in items])
        buckets = rule.share_with_repeats(np.where(is_new, buckets, 0), accepted & ~is_new)
        return ScoredItems(buckets, reasons, unchecked & accepted, anomaly, novelty)

    def _in_context(self, rows: Rows, items: Sequence[Item]) -> Rows:
        """Add what cannot be cached with a row, since it depends on the seed or on the rest of the submission."""
        if isinstance(self.encoder, TextEncoder):
            rows = self.encoder.add_fluency(rows, items)
        if self.exempt.languages:
            rows = replace(rows, language=identify([self.view.text(item) for item in items], self.exempt.languages))
        return replace(rows, rare=np.isin(rows.labels, self.exempt.rare_classes))

    def _find_copies(self, items: Sequence[Item], rows: Rows, translatable: Mask) -> tuple[Mask, Mask, Values]:
        """Return which items (n,) are exact copies, which are copies of any kind, and their novelty."""
        if self.authorship is not Authorship.CONTRIBUTOR:
            # The answers to a prompt share its content, and the right ones share the rest too.
            none = np.zeros(len(rows), np.bool_)
            return none, none, np.ones(len(rows))
        novelty = np.zeros(len(rows))
        repeated = self._find_repeated(items)
        copies = repeated.copy()
        copies[~repeated], novelty[~repeated] = self.duplicates.find(rows.take(~repeated))
        translatable = translatable & ~copies
        copies[translatable] = self.duplicates.find_translations(rows.take(translatable))
        return repeated, copies, novelty

    def _find_repeated(self, items: Sequence[Item]) -> Mask:
        """Return which items occurred before, byte for byte."""
        repeated, earlier = [], set()
        for content in map(self.view.content_digest, items):
            repeated.append(content in self.seen or content in earlier)
            earlier.add(content)
        return np.array(repeated)

    def _find_recurring(self, rows: Rows, reasons: Reasons, *, is_invited: bool) -> Mask:
        """Return which of the items (n,) that were rejected as duplicates can be put down to chance."""
        recurring = np.zeros(len(rows), np.bool_)
        is_new = reasons == ""
        # Somebody who was invited to fill in a form once has no new row to show, if it is an ordinary person.
        is_own_form = is_invited and len(rows) == 1
        if self.repeats is None or not (is_new.any() or is_own_form):
            return recurring
        is_duplicate = np.isin(reasons, (rule.EXACT_DUPLICATE, rule.NEAR_DUPLICATE))
        duplicates = np.random.RandomState(self.seed).permutation(np.flatnonzero(is_duplicate))
        recurring[duplicates] = self.repeats.select(rows.take(is_new), rows.take(duplicates))
        if not is_invited:
            recurring[recurring] = ~self.repeats.find_relabeled(rows.take(is_new), rows.take(recurring))
        return recurring

    def _judge_labels(self, rows: Rows, *, is_invited: bool) -> Integers:
        """Return the `LabelVerdict` (n,) on each label."""
        verdicts, is_distrusted = np.full(len(rows), LabelVerdict.PLAUSIBLE), False
        if self.view.modality == "audio":
            # Other transcripts have nothing in common, so unlike a rare class they are neither evidence nor tested.
            if self.labels and not rows.rare.all():
                verdicts[~rows.rare], _ = self.labels.judge(rows.take(~rows.rare), is_invited=is_invited)
            return verdicts
        if self.labels and not rows.rare.all():
            verdicts, is_distrusted = self.labels.judge(rows, is_invited=is_invited)
        if rows.rare.any() and (is_distrusted or not is_invited):
            indistinct = reject_rare_labels(self.sample, rows, is_distrusted=is_distrusted)
            verdicts[indistinct] = LabelVerdict.REJECTED
            # Nothing speaks against the label of the only covered class. Keeping it would tilt the data further.
            if self.labels is None and indistinct.mean() > _UNRELIABLE:
                verdicts[:] = LabelVerdict.REJECTED
        return verdicts

    def _has_known_topic(self, rows: Rows, unreadable: Mask, *, is_invited: bool) -> Mask:
        """Return a mask (n,) of the items whose topic can fairly be compared with that of the reference."""
        if self.authorship is not Authorship.CONTRIBUTOR:
            return np.zeros(len(rows), np.bool_)  # the sponsor chose the topic
        if isinstance(self.topic, TableTopic):
            return np.ones(len(rows), np.bool_)  # it looks only for noise
        if self.view.modality == "audio":
            return np.zeros(len(rows), np.bool_)  # a few voices are no measure of all others
        # Neither a rare label nor an invitation excuses random letters, unless the reference consists of such codes.
        is_gibberish = (rows.language == NO_LANGUAGE) & (NO_LANGUAGE not in self.exempt.languages)
        return np.asarray(is_gibberish | ~(rows.rare | unreadable | is_invited))


class SmallReferenceScorer:
    """Replaces `ItemScorer` in a campaign whose reference set is too small to learn from, or is empty.

    Exact copies are refused, and so are blank or copied recordings, which take no examples to recognize. Everything
    else is accepted, and marked as unchecked.

    Attributes:
        seen: The digests of the contents of the reference and of the accepted items.
        recordings: An index of the same items for finding copies, if contributors record them, and otherwise None.
    """

    def __init__(self, view: RowView, authorship: Authorship, reference: Sequence[Item], store: FeatureStore) -> None:
        """Remember a reference, which may be empty."""
        self.view = view
        self.authorship = authorship
        self.seen = set(map(view.content_digest, reference))
        self._speech = SpeechEncoder(view, ScoringModels(), ())
        self.recordings: DuplicateIndex | None = None
        if view.modality == "audio" and authorship is Authorship.CONTRIBUTOR:
            self.recordings = DuplicateIndex.of_recordings(self._speech.encode(reference), store)

    def encode(self, items: Sequence[Item]) -> Rows:
        """Encode well-formed items for `score`. Only recordings get features, since nothing else is examined."""
        if self.recordings:
            return self._speech.encode(items)
        nothing = np.zeros((len(items), 0), np.int8)
        return Rows.of(self.view.labels(items), nothing, nothing, [None] * len(items))

    def score(self, items: Sequence[Item], rows: Rows, *, is_invited: bool) -> ScoredItems:
        """Reject the copies and blank recordings in the next submission, and accept its other items as unchecked.

        Args:
            items: The submission's well-formed items.
            rows: The same items as `encode` returns them.
            is_invited: Whether the sponsor has invited the contributor, whose submission then needs no minimum number
                of items.
        """
        is_own_content = self.authorship is Authorship.CONTRIBUTOR  # otherwise, equal answers are no copies
        contents = map(self.view.content_digest, items) if is_own_content else items
        first_places: dict[bytes, int] = {}
        for place, content in enumerate(contents):
            if not (is_own_content and content in self.seen):
                first_places.setdefault(content, place)
        fresh = np.array(list(first_places.values()), np.int64)
        reasons = np.full(len(rows), rule.EXACT_DUPLICATE, object)
        reasons[fresh] = self._check_recordings(rows.take(fresh))
        counts = Counter(reasons[fresh])
        ruling = rule.judge_submission(counts, counts, is_invited=is_invited)
        reasons[reasons == ""] = ruling.reason

        accepted = reasons == ""
        if is_own_content:
            self.seen.update(content for content, place in first_places.items() if accepted[place])
        if self.recordings:
            self.recordings.add(rows.take(accepted))
        novelty = accepted.astype(np.float64)
        buckets = rule.buckets(np.zeros(len(rows)), novelty, ruling.retained)
        anomaly = np.zeros(len(rows), np.int64)
        return ScoredItems(buckets * accepted, reasons, accepted, anomaly, novelty)

    def _check_recordings(self, rows: Rows) -> Reasons:
        """Return why each item (n,) is rejected, or an empty string."""
        reasons = np.full(len(rows), "", object)
        if self.recordings and rows:
            copies, _ = self.recordings.find(rows)
            reasons[copies] = rule.NEAR_DUPLICATE
            reasons[coherence.reject_blank_clips(self.recordings.reference, rows)] = rule.INCOHERENT
        return reasons


def _fit_repeats(reference: Sequence[Item], items: Sequence[Item], rows: Rows, encoder: Encoder) -> Repeats | None:
    """Fit on a `reference` whose distinct `items` are encoded as `rows`. No photo or recording recurs by chance."""
    if not isinstance(encoder, TableEncoder | TextEncoder):
        return None
    view = encoder.view
    match_chance = 0.0
    if isinstance(encoder, TableEncoder):
        numbers, names = view.table(items[:_SAMPLE])
        match_chance = chance_of_match([*np.nan_to_num(numbers).T.tolist(), *names.T.tolist()])
    key_of = dict(zip(map(view.content, items), keys_of(rows), strict=True))
    return Repeats.fit([(key_of[view.content(item)], view.label(item)) for item in reference], match_chance)


def _fit_labels(encoder: Encoder, reference: Rows) -> LabelChecker:
    if isinstance(encoder, SpeechEncoder):
        return TranscriptChecker(reference.take(reference.labels != OTHER_TRANSCRIPT))
    return LabelChecker(reference)


def _signals(encoder: Encoder, unreadable: Sequence[str]) -> list[tuple[str, Signal]]:
    """Return the signals that suit a campaign's kind of data, each with the reason that it gives."""
    if isinstance(encoder, SpeechEncoder):
        return [(rule.INCOHERENT, coherence.reject_blank_clips)]
    if encoder.view.is_picture:
        return [(rule.INCOHERENT, coherence.reject_blank_photos)]
    if isinstance(encoder, ImageEncoder):
        return [(rule.INCOHERENT, coherence.reject_noisy_pixels)]
    if isinstance(encoder, TableEncoder):
        return [(rule.INCOHERENT, partial(coherence.reject_shuffled_rows, categories=len(encoder.categories)))]
    signals: list[tuple[str, Signal]] = []
    if encoder.view.has_replies:
        signals.append((rule.REPLY_MISMATCH, partial(coherence.reject_unrelated_replies, unreadable=unreadable)))
    if encoder.models.language is not None:
        signals.append((rule.INCOHERENT, coherence.reject_word_salad))
    return signals


class NeedEstimator:
    """Measures how much an item fills a gap in the sponsor's reference set, for a bonus to invited contributors.

    An item's *gap* is its distance to the nearest reference items, relative to its distance to all of them.

    Attributes:
        reference: The reference's features (n, d), in random order.
        usual: The sorted gaps (n,) of the reference's own items.
        scarcity: The need (classes,) for each class, from 0 if it has an equal share to 1/2 if it is absent.
    """

    def __init__(self, reference: Rows, classes: int) -> None:
        """Fit on a reference in random order."""
        self.reference = reference.features
        self.usual = np.sort(_gaps(reference.features, reference.features, leave_one_out=True))
        counts = np.bincount(reference.labels, minlength=classes)
        missing = np.maximum(0, 1 - counts * classes / len(reference))
        self.scarcity = np.square(missing) / 2

    def measure(self, rows: Rows) -> Values:
        """Return how much each item (n,) is needed, from 0 if the reference has many like it to 1 if it has none."""
        rank = np.searchsorted(self.usual, _gaps(rows.features, self.reference)) / len(self.usual)
        # The eighth power keeps the bonus for real gaps: items that are like the reference get a ninth on average.
        return np.asarray(np.maximum(np.square(np.square(np.square(rank))), self.scarcity[rows.labels]))


def _gaps(features: Features, reference: Features, *, leave_one_out: bool = False) -> Values:
    to_nearest = nearest(features, reference, _NEIGHBORS, leave_one_out=leave_one_out).sum(axis=1)
    to_all = squared_distances(reference[:_NEED_SAMPLE], features).sum(axis=0)
    return np.asarray(to_nearest / np.maximum(to_all, 1))
