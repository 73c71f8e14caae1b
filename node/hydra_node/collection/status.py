"""The state of an item: its text, its length, whether it is in the dataset, and why. Start at `statuses`.

This is the one gate of a dataset. An item passes it in the same way whether it was uploaded, corrected, restored from a
backup or brought back after a withdrawal, and every page, count and download shows what it returns. The first rule
that applies decides:

1. An item that no validator has checked *waits*, for as long as a campaign may still check it.
2. What validators reject is rejected. A host's own collection keeps what they have not scored.
3. What the sponsor drops is dropped.
4. Two listeners drop a recording, unless the sponsor has restored or corrected it.
5. If listeners differ about a sentence's words, or have typed personal data, it is withheld until the sponsor decides.
6. What the sponsor restores is kept.
7. An item with personal data is withheld. So is one that was brought back unchecked, or a withdrawal would be a way
   around the review.
8. Any other item is kept, and flagged if it may be hate speech.

This module reads and writes nothing.
"""

import hashlib
from collections.abc import Container, Sequence
from enum import StrEnum, auto

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hydra_node.collection.entries import Assessed, ClipVote, Decision, ItemFindings, StoredRow, Terms, Written
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.texts import ORGANIZER, TextState, Transcript
from hydra_node.datasets.annotations import marks
from hydra_node.datasets.campaign_manifest import CheckResult, Correction
from hydra_node.datasets.readers import personal_data
from hydra_node.protocol.campaigns.clip_quality import ClipMeasures
from hydra_node.protocol.campaigns.row_view import written_texts

AGREEING_VOTES = 2
"""How many listeners must agree in order to confirm or to drop a clip."""
_MEASURES = msgspec.json.Decoder(ClipMeasures)


class ItemState(StrEnum):
    """Whether a submitted item is in a campaign's dataset, and why. Only kept and flagged items are."""

    KEPT = auto()
    # The classifier errs most on harmless texts about some groups, so removing what it flags would bias the dataset.
    FLAGGED = auto()  # in the dataset, with a moderation flag that awaits a decision
    WITHHELD = auto()  # left out until the sponsor restores it
    DROPPED = auto()  # by the sponsor or by listeners
    REJECTED = auto()  # by the validators


class ItemVerdict(StrEnum):
    """What the sponsor, or a person who listens to recordings in order to check them, says about a submitted item.

    `KEEP` approves the item, and `SKIP` gives no opinion. Every other value is a reason to drop the item. The reasons
    are a fixed list, so that the host's web page can show them to the contributor in the contributor's language.
    """

    KEEP = auto()
    SKIP = auto()
    WRONG_WORDS = auto()
    CUT_OFF = auto()
    HARD_TO_HEAR = auto()
    OTHER = auto()


DROP_REASONS = tuple(each for each in ItemVerdict if each not in (ItemVerdict.KEEP, ItemVerdict.SKIP))
IN_DATASET = (ItemState.KEPT, ItemState.FLAGGED)


class ItemStatus(Struct, frozen=True, kw_only=True):
    """All that follows from a collection's record for one item.

    Attributes:
        state: Whether the item counts. It is None while the item waits for its first check.
        reason: Why validators, listeners or the sponsor have left it out, as an `ItemVerdict` or a validator's word.
        omission: How a dataset's report counts it, such as "dropped in review", if it is dropped or withheld.
        row: Its cells after all corrections, or None if the collection lacks them.
        corrections: The cells that differ from what was given.
        findings: What validators and the searches of texts have found.
        result: Whether anybody has checked it.
        flags: What the searches for harmful text and personal data have found.
        seconds: The length of its recording, which is 0 if it has none, and None if only its file can tell.
        measures: What a validator has measured of its recording.
        is_decided: Whether the sponsor has dropped, restored or corrected it.
        needs_votes: Whether listeners can still decide about it.
    """

    state: ItemState | None
    reason: str
    omission: str
    row: StoredRow
    corrections: tuple[Correction, ...]
    findings: ItemFindings
    result: CheckResult
    flags: tuple[str, ...]
    votes_for: int
    votes_against: int
    seconds: float | None
    measures: ClipMeasures | None
    is_decided: bool
    needs_votes: bool

    @property
    def is_accepted(self) -> bool:
        """Whether the collection has the item's cells, and validators have let it through to the review."""
        return self.row is not None and self.state not in (None, ItemState.REJECTED)

    def prompt_in(self, column: str) -> str | None:
        """Return the text of a prompted column as the sponsor has last worded it, whatever listeners have heard."""
        if self.result is CheckResult.CORRECTED_BY_LISTENER:
            return next((each.original for each in self.corrections if each.column == column), None)
        return self.row[column] if self.row else None


def statuses(state: CollectionState, upload: Upload, ended: Container[int]) -> tuple[ItemStatus, ...]:
    """Return the status of each item of an upload.

    Args:
        state: The upload's collection.
        upload: An upload that is not withdrawn.
        ended: The IDs of those of the collection's campaigns that will score nothing more.
    """
    assessed = _with_earlier_acceptance(state, upload, _with_inherited_scores(state, upload))
    gate = _Gate(state, upload, assessed, is_final(state, upload, ended) or upload.is_carried_over)
    decisions = {each.item: each for each in upload.decided.items} if upload.decided else {}
    votes: dict[int, list[str]] = {}
    for vote in counted_votes(state, upload):
        votes.setdefault(vote.item, []).append(vote.verdict)
    return tuple(
        gate.status(index, found, decisions.get(index, _UNDECIDED), votes.get(index, ()))
        for index, found in enumerate(assessed.items)
    )


def is_final(state: CollectionState, upload: Upload, ended: Container[int]) -> bool:
    """Return whether an upload has its final scores, or will get none. `ended` is as for `statuses`."""
    running = [each for each in state.campaigns if each not in ended]
    return bool(upload.assessed and upload.assessed.paid_wei) or not upload.awaits_result(running)


def counted_votes(state: CollectionState, upload: Upload) -> list[ClipVote]:
    """Return the votes on an upload's recordings, without skips and without those of the people who are removed."""
    cast = upload.voted.votes if upload.voted else ()
    return [each for each in cast if each.verdict != ItemVerdict.SKIP and each.listener not in state.texts.ignored]


def transcript_of(state: CollectionState, row: StoredRow, decision: Decision | None) -> Transcript:
    """Return what people have written about the recording in an item's `row`, given the sponsor's `decision` on it."""
    sound, sentence = (state.terms.recording_column, state.terms.text_column) if state.terms else (None, None)
    clip = row[sound.name] if row and sound else ""
    transcript = state.texts.of(clip)
    if not (sentence and transcript.writings):
        return transcript
    for correction in (each for each in (decision or _UNDECIDED).corrections if each.column == sentence.name):
        return replace(transcript, state=TextState.WRITTEN, text=correction.value, is_settled=True, personal_data=())
    # Dropping a recording takes two votes, so one listener's text without words must not do it.
    entries = state.texts.entries.get(clip, ())
    with_words = (
        replace(each, text=None) if isinstance(each, Written) and _lacks_words(each) else each for each in entries
    )
    return Transcript.of(tuple(with_words), state.texts.ignored)


def selected(found: Sequence[ItemStatus]) -> tuple[tuple[int, str | None], ...]:
    """Return the index of each item that is in the dataset, with a hash of its corrections if it has any."""
    kept = ((index, each.corrections) for index, each in enumerate(found) if each.state in IN_DATASET)
    return tuple((at, hashlib.sha256(msgspec.json.encode(each)).hexdigest() if each else None) for at, each in kept)


def find_personal_data(terms: Terms, row: StoredRow) -> str:
    """Return the kinds of personal data in what a contributor has written into a row, with commas between them."""
    text = written_text(terms, row)
    return ",".join(sorted(personal_data.find(text))) if text else ""


def written_text(terms: Terms, row: StoredRow) -> str:
    """Return all that a contributor has written into a row: texts, messages and the names of categories."""
    return "\n\n".join(written_texts(terms.contributed_columns, row)) if row else ""


_UNDECIDED = Decision(0)
_NO_VERDICTS = ("", "payload-unavailable")  # the rejections of an upload that say nothing against its items
_POOR_SUBMISSION = "poor-submission"  # the validators' reason for a good item among too many bad ones
_Outcome = tuple[ItemState | None, str, str]  # an `ItemStatus`'s state, reason and omission


def _with_inherited_scores(state: CollectionState, upload: Upload) -> Assessed:
    """Return an upload's findings. If no campaign has it, its items have the scores of the last upload that one had.

    Those scores may arrive after the items have moved, and a withdrawal must not be a way around them.
    """
    own = upload.findings
    if upload.submitted or not upload.received.origins:
        return own
    earlier = (each for each in state.given_by(upload.received.contributor) if each.number < upload.number)
    holders = (each for each in earlier if each.submitted and upload.origins[0] in each.origins)
    last = max(holders, key=lambda each: each.number, default=None)
    if last is None or last.findings.paid_wei is None:
        return own
    scored = dict(zip(last.origins, last.findings.items, strict=True))
    inherited = ((found, scored.get(origin, found)) for origin, found in zip(upload.origins, own.items, strict=True))
    is_refused = last.findings.rejection not in _NO_VERDICTS
    items = tuple(
        replace(found, score=final.score, score_reason=final.score_reason)
        if is_refused or final.score or final.score_reason
        else found
        for found, final in inherited
    )
    return replace(own, items=items, rejection=last.findings.rejection if is_refused else own.rejection)


def _with_earlier_acceptance(state: CollectionState, upload: Upload, assessed: Assessed) -> Assessed:
    """Return an upload's findings, without the rejection of any item that validators had accepted among its neighbors.

    What stays after a withdrawal is judged as a submission of its own, whose share of bad items may then be too high.
    """
    found = assessed.items
    poor = {at for at, each in enumerate(found) if (each.score_reason or each.advice) == _POOR_SUBMISSION}
    if not (poor and upload.received.origins):
        return assessed
    accepted = {
        earlier.origins[place]
        for earlier in state.given_by(upload.received.contributor)
        if earlier.number < upload.number and earlier.withdrawn and earlier.findings.is_checked
        for place, _ in earlier.withdrawn.selected or ()
    }
    items = tuple(
        replace(each, advice="", score=None, score_reason=None)
        if at in poor and upload.origins[at] in accepted
        else each
        for at, each in enumerate(found)
    )
    return replace(assessed, items=items)


def _lacks_words(entry: Written) -> bool:
    return entry.author != ORGANIZER and not marks.remove(entry.text or "")


class _Gate:
    """Applies this module's rules to the items of one upload, which may need no score in order to count."""

    def __init__(self, state: CollectionState, upload: Upload, assessed: Assessed, needs_no_score: bool) -> None:
        assert state.terms is not None
        terms = state.terms
        self._state, self._terms, self._upload, self._assessed = state, terms, upload, assessed
        self._sentence, self._has_recordings = terms.text_column, terms.has_recordings
        self._needs_no_score = needs_no_score and bool(upload.rows) and not terms.is_bought
        self._drop_all = upload.decided.drop_all if upload.decided else None

    def status(self, index: int, found: ItemFindings, decision: Decision, votes: Sequence[str]) -> ItemStatus:
        given = self._upload.rows[index] if index < len(self._upload.rows) else None
        transcript = transcript_of(self._state, given, decision) if self._sentence else Transcript()
        own = tuple(each for each in decision.corrections if each.value != each.original)
        heard = self._heard(given, decision, transcript)
        corrections = tuple(sorted((*own, *heard)))
        against = sorted((each for each in votes if each != ItemVerdict.KEEP), key=lambda each: (each == "other", each))
        votes_for = len(votes) - len(against)
        is_unscored = self._lacks_score(found) and found.advice is None

        outcome, private = self._by_validators(found, given), ""
        if outcome is None:
            private = find_personal_data(self._terms, given) if found.personal_data is None else found.personal_data
            outcome = self._by_people(found, decision, transcript, () if own else against)
        state, reason, omission = outcome or self._by_screens(found, private, is_unscored=is_unscored)

        if corrections:
            is_sponsors = not heard or transcript.is_settled
            result = CheckResult.CORRECTED if is_sponsors else CheckResult.CORRECTED_BY_LISTENER
        elif decision.verdict == ItemVerdict.KEEP or votes_for >= AGREEING_VOTES:
            result = CheckResult.CONFIRMED
        else:
            result = CheckResult.UNSCORED if is_unscored else CheckResult.UNCHECKED
        measures = _MEASURES.decode(found.clip) if found.clip else None
        is_decided = self._drop_all or decision.verdict or decision.corrections or transcript.is_settled
        is_open = state not in (None, ItemState.REJECTED) and max(votes_for, len(against)) < AGREEING_VOTES
        return ItemStatus(
            state=state,
            reason=reason,
            omission=omission,
            row=given | {each.column: each.value for each in corrections} if given and corrections else given,
            corrections=corrections,
            findings=found,
            result=result,
            flags=(*filter(None, f"{found.moderation or ''},{private}".split(",")), *transcript.personal_data),
            votes_for=votes_for,
            votes_against=len(against),
            seconds=self._seconds(index, measures),
            measures=measures,
            is_decided=bool(is_decided),
            needs_votes=bool(given and measures and found.advice == "" and is_open and not is_decided),
        )

    def _heard(self, given: StoredRow, decision: Decision, transcript: Transcript) -> tuple[Correction, ...]:
        """Return the correction of an item's sentence that follows from its transcript, if there is one."""
        name = self._sentence.name if self._sentence else ""
        if not (given and transcript.text) or any(each.column == name for each in decision.corrections):
            return ()
        return (Correction(name, given[name], transcript.spoken),) if transcript.spoken not in ("", given[name]) else ()

    def _seconds(self, index: int, measures: ClipMeasures | None) -> float | None:
        if not self._has_recordings:
            return 0.0
        if self._upload.received.seconds:
            return self._upload.received.seconds[index]
        return measures.seconds if measures else None

    def _lacks_score(self, found: ItemFindings) -> bool:
        # A score of 0 without a reason only says that the final scores have left the item out.
        is_passed_over = self._assessed.rejection in _NO_VERDICTS
        return self._needs_no_score and is_passed_over and not (found.score or found.score_reason)

    def _by_validators(self, found: ItemFindings, given: StoredRow) -> _Outcome | None:
        is_judged = self._assessed.is_checked or self._assessed.paid_wei is not None or found.advice is not None
        if not (is_judged or self._needs_no_score) or (self._terms.is_bought and not self._upload.submitted):
            return None, "", ""
        if self._lacks_score(found):
            is_accepted = not found.advice
        else:
            is_accepted = found.advice == "" if found.score is None else found.score > 0
        if not is_accepted:
            return ItemState.REJECTED, found.score_reason or found.advice or "", ""
        is_malformed = given is None and bool(self._upload.rows) and not self._terms.is_bought
        return (ItemState.REJECTED, "malformed", "") if is_malformed else None

    def _by_people(
        self, found: ItemFindings, decision: Decision, transcript: Transcript, against: Sequence[str]
    ) -> _Outcome | None:
        if reason := self._drop_all or (decision.verdict if decision.verdict != ItemVerdict.KEEP else None):
            return ItemState.DROPPED, reason, "dropped in review"
        if transcript.is_settled and not transcript.spoken:
            return ItemState.DROPPED, ItemVerdict.WRONG_WORDS, "without words"
        if len(against) >= AGREEING_VOTES and not (decision.verdict or transcript.is_settled):
            return ItemState.DROPPED, against[0], "dropped by listeners"
        if transcript.state is TextState.DISPUTED:
            return ItemState.WITHHELD, "listeners differ about its words", "with texts that differ"
        if transcript.state is TextState.WITHHELD:
            return ItemState.WITHHELD, "", f"withheld as {transcript.personal_data[0]}"
        return (ItemState.KEPT, found.score_reason or "", "") if decision.verdict else None

    def _by_screens(self, found: ItemFindings, private: str, *, is_unscored: bool) -> _Outcome:
        if private:
            return ItemState.WITHHELD, "", f"withheld as {private.partition(',')[0]}"
        if is_unscored and self._upload.received.undos:
            return ItemState.WITHHELD, "brought back before any check", "brought back before any check"
        return ItemState.FLAGGED if found.moderation else ItemState.KEPT, found.score_reason or "", ""
