"""What a sponsor asks of a data campaign."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta

from hydra_node.chain.amounts import Amount
from hydra_node.datasets import judgments
from hydra_node.datasets.readers import ReadOptions
from hydra_node.errors import InvalidOptionError
from hydra_node.protocol.campaigns import wording
from hydra_node.protocol.campaigns.policy import MIN_ITEMS
from hydra_node.protocol.campaigns.scores import MAX_SUBMISSIONS, MIN_SUBMISSIONS
from hydra_node.system.options import COMMON, Flag, Options

if TYPE_CHECKING:
    from hydra_node.campaigns.data_sources import Source


@dataclass(frozen=True, kw_only=True)
class CampaignRequest(Options):
    """The options for opening a campaign, which is a paid call for data. Amounts are tokens, such as "0.5 USDC"."""

    prompts: Annotated["Source", COMMON] = ""
    """Sentences to read, questions to answer or items to label: a table with those columns of the reference that you
    supply, a folder of photos, or a .txt file with one on each line. They become public.

    On your own host, `hours` also goes with pictures that people describe aloud, or recordings that they repeat.
    """
    questions: Annotated[bool, COMMON] = False
    """Have people answer the prompts aloud, instead of reading them. Others then write the answers down."""
    archive: Annotated[str | Path, COMMON] = ""
    """Recordings of any length that the confirmed people on your own host write down, instead of recording any.

    It is a file or folder as for `HostedCollection.add_recordings`.
    """
    pairs: Annotated["Source", COMMON] = ""
    """Prompts with two answers each, of which people pick the better: a table with prompt, answer_a and answer_b.

    Its columns model_a and model_b, if it has them, stay on this computer, and the review compares those models.
    """
    answers_from: Annotated[Sequence[str], COMMON] = ()
    """Model that answers the `prompts` twice, for people to judge: a job's number, a folder or a published name. Give
    two models to have them compared blindly."""
    answer_tokens: Annotated[int, Meta(ge=1, le=8192)] = 256
    """The most tokens in an answer that a model writes for people to judge."""
    groups: Annotated[Sequence[str], Flag("--group")] = ()
    """What to ask each judge of answers once, such as "region", or "region=coast,hills" with suggestions. The review
    shows where such groups disagree."""
    wants: Annotated[Sequence[str], Flag("--want", common=True)] = ()
    """Groups to ask for, such as "Older women: sex=Female,age>65 +50%". Conditions name a column or the class.
    The title is optional, as is the bonus, which invited contributors earn within
    the amount of their invitation. Naming a class also declares it, if the reference has no example."""
    languages: Annotated[Sequence[str], Flag("--language")] = ()
    """ISO 639 codes of languages to accept besides those of the reference, such as "sw". For speech, any code of
    two or three letters, which names the language in the dataset."""
    encoder: str = ""
    """Model that compares items, "multilingual" or "none". Default: DINOv2, MiniLM or Whisper."""
    language_model: str = ""
    """Model that finds word salad, or "none". Default: distilgpt2."""
    details: bool = False
    """List all sentences that are left out or doubted, and not only the first of each kind."""
    reference: Annotated["Source", COMMON] = ""
    """Clean examples, which define an item and become public. A file, folder, Hub dataset, CID or campaign:N with at
    least 22 distinct items, and better 120 or more. With prompts, one is enough, and with `hours` none is needed.

    It may also be a DataFrame, a `datasets.Dataset`, a `Campaign` or a `Dataset`.
    """
    hours: Annotated[float | None, Meta(gt=0, le=1000), COMMON] = None
    """Hours of speech to collect, from people who read or answer the `prompts` aloud."""
    reward: Annotated[Amount, COMMON] = ""
    """Tokens to escrow, such as 1000. What is not spent is refunded. Required on a public chain. Default on a hosted
    network: a quarter of a credit for each item."""
    title: Annotated[str, COMMON] = ""
    """Short description of the requested data. Default: its kind and the campaign's number."""
    instructions: Annotated[str, COMMON] = ""
    """What contributors should know before they collect."""
    columns: ReadOptions = field(default_factory=ReadOptions)
    """How to read the reference, such as which column has the labels."""
    text_bytes: Annotated[int | None, Meta(ge=1)] = None
    """Size limit of a text. Default: room for twice the reference's longest, in any script."""
    image_size: Annotated[int | None, Meta(ge=1)] = None
    """Pixels on the longer side, to which larger images are shrunk. Default: as in the reference, up to 128."""
    license_name: Annotated[str, Flag("--license", common=True)] = ""
    """The one license of the reference and of all submissions. Default on a hosted network: none, so the data is only
    for the group, and not to be published. Elsewhere, where anybody can read it: CC0-1.0."""
    consent: str = wording.CONSENT
    """Statement that contributors must accept."""
    items: Annotated[int | None, Meta(ge=MIN_ITEMS), COMMON] = None
    """How many items you want. An ordinary one earns the reward, less the validators' fee, divided by this number.
    Default: as many as fill the `hours`, three for each pair of answers, or else the number of prompts or of reference
    items, but at least 100."""
    invited_only: Annotated[bool | None, Flag("--invited-only/--open")] = None
    """Accept submissions only from invited contributors, or from anybody. Default: open, unless validators cannot
    check a column or there are prompts."""
    max_items: Annotated[int | None, Meta(ge=MIN_ITEMS)] = None
    """The most items in one submission. Default: chosen from the number and size of the wanted items."""
    max_submissions: Annotated[int | None, Meta(ge=MIN_SUBMISSIONS, le=MAX_SUBMISSIONS)] = None
    """The most submissions that the campaign takes. Fees rise steeply toward this number. Default: twice `items`."""
    bond: Amount = ""
    """Deposit for a submission. Default: 2 tokens (testnet: 0.2), or none if a hosted campaign is by invitation."""
    commit_seconds: Annotated[int | None, Meta(ge=1), COMMON] = None
    """The seconds for which a campaign accepts data, unless it is canceled sooner. Default: an hour, or a week on
    a hosted network."""
    window: Annotated[int | None, Meta(ge=1)] = None
    """Seconds per phase of the validators' vote. Default: by the campaign's size."""
    validator_fee: Amount = ""
    """The validators' part of the reward. Default: 5%."""
    request_id: str = ""
    """Repeating a request resumes its campaign. To escrow a second reward, give a new name here."""

    @property
    def is_judging(self) -> bool:
        """Whether the campaign asks people to judge pairs of answers."""
        return bool(self.pairs or self.answers_from)

    def judge_groups(self) -> dict[str, tuple[str, ...]]:
        """Parse `groups`, and return the suggested answers by the name of each question."""
        parts = (each.partition("=") for each in self.groups)
        return {
            name.strip(): tuple(dict.fromkeys(filter(None, map(str.strip, names.split(",")))))
            for name, _, names in parts
        }

    def _validate(self) -> None:
        from hydra_node.campaigns.data_sources import check_source
        from hydra_node.datasets.readers.parsing import frames  # --help should not wait for pyarrow

        for code in self.languages:
            if not re.fullmatch("[a-z]{2,3}", code):
                raise InvalidOptionError(
                    f"invalid --language {code!r}",
                    expected="two or three letters, as in en or sw",
                )
        for name in ("reference", "prompts", "pairs"):
            source = getattr(self, name)
            check_source(name, source)
            if frames.is_in_memory(source):  # a DataFrame has no truth value
                object.__setattr__(self, name, frames.to_frame(source))
        if self.is_judging:
            self._check_judging()
        else:
            self.reject_changed("a campaign that has neither --pairs nor --answers-from", "groups", "answer_tokens")
            self._require_subject()

    def _check_judging(self) -> None:
        others = ("reference", "hours", "questions", "archive", "wants", "encoder", "language_model")
        self.reject_changed("answers to judge", *others, "text_bytes", "image_size")
        if self.pairs:
            self.reject_changed("--pairs", "prompts", "answers_from", "answer_tokens")
        elif not self.prompts:
            raise InvalidOptionError(
                "--answers-from needs prompts to answer", remedy="pass a file of them as --prompts"
            )
        if len(self.answers_from) > 2:
            raise InvalidOptionError(f"--answers-from names {len(self.answers_from)} models", expected="one or two")
        if self.invited_only is False:
            what = "--open cannot be used with answers to judge, since one person's wallets would agree with each other"
            raise InvalidOptionError(what, remedy="remove it, and see: hydra-node campaign invite")
        for name in self.judge_groups():
            if not name or name in judgments.RESERVED_NAMES:
                raise InvalidOptionError(f"invalid --group {name!r}", expected="another name, such as region")

    def _require_subject(self) -> None:
        if self.archive:
            for flag in self.changed_flags("prompts", "hours", "questions", "items"):
                remedy = "remove it; `hydra-node collection add-recordings` adds an archive to another collection"
                raise InvalidOptionError(f"{flag} has no effect with --archive", remedy=remedy)
        if self.questions and not self.prompts:
            raise InvalidOptionError("--questions needs questions to answer", remedy="pass a file of them as --prompts")
        if self.hours and not self.prompts:
            raise InvalidOptionError("--hours needs sentences to read", remedy="pass a file of them as --prompts")
        if not (self.reference or self.hours or self.archive):
            remedy = "to have sentences read aloud, pass --prompts and --hours; or pass clean examples as --reference"
            if self.prompts:
                remedy = "to have them read aloud, pass --hours; or answer one yourself, and pass that as --reference"
                remedy += "; or, to have a model's answers judged, pass --answers-from"
            raise InvalidOptionError("the campaign does not say what to collect", remedy=remedy)
        if not self.reference and (self.text_bytes or self.image_size):
            raise InvalidOptionError("--text-bytes and --image-size have no effect without --reference")
