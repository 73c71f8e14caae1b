"""Rounds of audits over an in-memory store, with the chain reduced to its `Facts`."""

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

import msgspec

from hydra_node.chain.bindings.structs import Job, Result, TrainingTerms
from hydra_node.chain.enums import Kind, State
from hydra_node.collective.protocol.ruling import Ruling
from hydra_node.collective.tensor import vectors
from hydra_node.settlements import SettlementDocument, TrainerStatement
from hydra_node.storage.ipld import dag
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.training.config.spec import vector_format
from hydra_node.training.data.samples import SampleSource
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.program import Program
from hydra_node.training.journal.journal import vectors_per_file
from hydra_validator.audit.downloads import index_vectors
from hydra_validator.audit.evidence import File
from hydra_validator.audit.replay import Auditor
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.audit.settlement import Round, Settlement
from tests.support.validator.training_round import SWARM, Posted, Swarm, wallet_of

RATE, STAKE, DAY = 10, 600, 86_400
JOB = Job(
    sponsor="", kind=Kind.TRAINING, state=State.ACTIVE, has_work=True, duration=40 * DAY, window=3600, reward=10**9,
    validator_fee=100, appeal_seconds=0, notice_seconds=DAY + 3600, form_by=0, started_at=1, work_end=40 * DAY,
    cancelled_at=0, ended_at=0, expiry=50 * DAY,
)  # fmt: skip


class Audits:
    """A job's posts and results. After each round, every file that its result does not need is deleted.

    The CIDs in `hidden` are unavailable, and `asked` holds the report bits of the latest round's files. Rounds settle
    unattested steps too, as after a halt, unless `attested_only` is set.
    """

    attested_only = False

    def __init__(self, program: Program, data: SampleSource, peers: Iterable[str], seed: object = 0) -> None:
        self.program, spec = program, program.spec
        self.spec, self.data, self.vectors = spec, data, vector_format(spec)
        self.width = self.vectors.width
        wallets, terms = (
            {p: wallet_of(p) for p in peers},
            TrainingTerms(RATE, STAKE, spec.steps, spec.segment_steps, 5, 1),
        )
        view = frozenset(wallets)
        self.facts = Facts(
            7, JOB, terms, 1, 10, wallets, (), lambda n: f"{seed} {n}".encode(), SWARM, Ruling(anchor=view), view
        )
        self.document = SettlementDocument([])
        self.files: dict[str, bytes] = {}
        self.hidden: set[str] = set()
        self.asked: dict[File, int] = {}
        self._named: dict[Post, tuple[str, ...]] = {}
        self.restart()

    @classmethod
    def of(cls, swarm: Swarm, seed: object = 0, **changes: Any) -> "Audits":
        return cls(replace(swarm.program, spec=swarm.job.model_copy(update=changes)), swarm.data, swarm.peers, seed)

    def restart(self) -> None:
        """Replace the auditor with one that has computed nothing."""
        self.auditor = Auditor(FlatModel.of(self.program), self.data, self)

    def update(self, **facts: Any) -> None:
        self.facts = replace(self.facts, **facts)

    def take_over(self, founder: str, *, before_posts: bool = False) -> None:
        """Complete a takeover on chain, now or before all posts."""
        ruling, block = replace(self.facts.ruling, founders=(founder,)), len(self.facts.posts) - 1
        self.update(ruling=ruling, takeovers=(-1 if before_posts else block,))

    def attestable(self) -> list[Post]:
        return Round(self.spec, self.facts, self.document, self).attestable(self.fetch, self.audit().ahead)

    def attest(self) -> "Audits":
        """Attest the posts that an audit confirms now."""
        posts, attested = self.attestable(), self.facts.attested
        self.update(attested={post.number: len(attested) for post in posts} | dict(attested))
        return self

    def post(self, posted: Posted, *, hide: str = "", author: str = "") -> None:
        """Post a segment. `hide` names its unavailable part: "document", "results" or "contributions"."""
        size = vectors_per_file(self.width) * self.width
        cids = {
            kind: tuple(self.add([data[at : at + size]]) for at in range(0, len(data), size))
            for kind, data in posted.files._asdict().items()
        }
        document = msgspec.structs.replace(posted.document, **cids)
        data, peer, posts = msgspec.msgpack.encode(document), author or document.peer, self.facts.posts
        steps, index = range(document.first, document.last + 1), sum(each.peer == peer for each in posts)
        digest, number = hashlib.sha256(data).digest(), len(posts)
        post = Post(peer, index, steps, digest, self.add([data]), number, self.facts.time, number)
        self._named[post] = (post.cid, *document.results, *document.contributions)
        self.hidden.update({**cids, "document": [post.cid], "": []}[hide])
        self.update(posts=(*posts, post))

    def post_all(self, swarm: Swarm, first: int = 0, last: int | None = None, *, but: str = "") -> "Audits":
        for peer in swarm.peers:
            if peer != but:
                self.post(swarm.segment(peer, first, last))
        return self

    def audit(self) -> Settlement:
        self.asked = {}
        round_ = Round(self.spec, self.facts, self.document, self)
        return (round_.settle if self.attested_only else round_.audit)(self.fetch, self.auditor)

    def settle(self, after: int = 1, *, slash: bool = True, once: bool = False) -> Result:
        """Settle a round that opens `after` seconds later, and also the next if it halts before a rollback."""
        self.update(time=self.facts.time + after)
        result, block = (settlement := self.audit()).publish(self.auditor, self.add)
        self.document = document = msgspec.convert(dag.decode(block), SettlementDocument)
        facts = self.facts
        assert result.compensation <= facts.slashed, "the escrow would refuse the result"
        banned = facts.banned | {
            p for p, wallet in facts.wallets.items() if slash and int(wallet, 16) in result.penalties
        }
        self.update(number=facts.number + 1, banned=banned, slashed=STAKE * len(banned))
        if result.rollback:
            self.update(swarm=facts.swarm + b"+", ruling=Ruling(anchor=frozenset()), view=frozenset(), takeovers=())
            self.update(rollbacks=facts.rollbacks + 1)
        keep = {document.checkpoint, document.carryover, document.model, *document.retained(self)}
        keep.update(cid for post, cids in self._named.items() if post.index >= self[post.peer].posts for cid in cids)
        self.files = {cid: data for cid, data in self.files.items() if cid in keep}
        return self.settle(0, slash=slash, once=True) if settlement.found.carry.halted and not once else result

    def __getitem__(self, peer: str) -> TrainerStatement:
        return self.document.statement(wallet_of(peer))

    def pay(self, peer: str) -> int:
        return self.document.rewards().get(wallet_of(peer), 0)

    def verdicts(self) -> dict[str, int]:
        return dict(sum((Counter(each.verdicts) for each in self.document.trainers), Counter()))

    def fetch(self, files: Mapping[File, int]) -> list[File]:
        self.asked.update(files)
        return [file for file in files if file.cid in self.files and file.cid not in self.hidden]

    def add(self, buffers: Iterable[Any]) -> str:
        data = b"".join(buffers)
        self.files[cid := str(cid_of(data))] = data
        return cid

    def cat(self, cid: object, _limit: int = 0) -> bytes:
        return self.files[str(cid)]

    read = cat

    def offsets(self, cid: str) -> Mapping[bytes, int]:
        return _index(self.files[cid], self.vectors)

    def vector(self, cid: str, digest: bytes) -> vectors.Vector:
        return self.vectors.unpack(self.files[cid][self.offsets(cid)[digest] :][: self.width])


_index = lru_cache(maxsize=64)(index_vectors)
