"""A deployment with funded participants, and the transactions that they send."""

from typing import NamedTuple

from brownie import chain, web3
from eth_abi import encode
from eth_account import Account
from eth_account.messages import encode_defunct
from eth_utils import keccak

HYDRA, HOUR, DAY = 10**18, 3600, 86_400
PARAMETERS = {"profile": "public", "drand_key": ""}  # tests/forge has the gas of drand
CID = "bafkreigh2akiscaildcqabsyg3dfr6chu3fgpregiymsck7e7aqa4s52zy"
HASH = b"\x01" * 32
VALIDATOR, TRAINER = 0, 1
SETTLED, REFUNDED = 3, 4
REWARD, FEE, OPENING_FEE, BOND = 1200 * HYDRA, 72 * HYDRA, 10 * HYDRA, 2 * HYDRA
VALIDATOR_STAKE, TRAINER_STAKE = 2000 * HYDRA, 100 * HYDRA
JOB = (HASH, CID, REWARD, FEE, 10 * DAY, HOUR)
CAMPAIGN = (HYDRA // 100, 1000, 64, BOND, 64_000, HYDRA // 2, False)
TRAINING = (HYDRA // 100, TRAINER_STAKE, 100, 3, 3)
CONTENT = (HASH, 40, CID, HASH)  # the arguments of a submission's reveal
BALLOT = "((bytes32,uint96,bool,uint256[],string),int64,bool)"
MOVES = {
    "seat": (2, "(address[])"),
    "certify": (0, "(uint32,bytes32,bytes32,string)"),
    "restart": (1, "(address[],address[],uint32)"),
}


class Result(NamedTuple):
    root: bytes
    total: int
    last: bool = False
    penalties: tuple[int, ...] = ()
    evidence_cid: str = CID


class World:
    """The contracts, a sponsor, a stranger, three equal validators with matured stake and three staked trainers.

    `gas` holds the most gas that each named action has used.
    """

    def __init__(self, contracts, accounts):
        self.token, self.stakes, self.escrow = (contracts[name] for name in ("HydraToken", "StakeManager", "JobEscrow"))
        self.committees, self.voting = contracts["Committees"], contracts["Voting"]
        self.submissions, self.training = contracts["SubmissionRegistry"], contracts["TrainingRegistry"]
        self.settlements = contracts["Settlements"]
        self.treasury, self.sponsor, self.stranger = accounts[:3]
        self.contributor, *others = (accounts.add(keccak(bytes([number]))) for number in range(7))
        self.trainers = others[:3]
        self.validators = sorted(others[3:], key=lambda each: each.address.lower())
        self.gas = {}
        self.fund(self.sponsor, self.escrow, self.submissions)
        self.fund(self.stranger, self.submissions, self.settlements)
        for validator in self.validators:
            self.treasury.transfer(validator, "1 ether")
            self.fund(validator, self.stakes)
            self.send("stake, validator", validator, self.stakes.stake, VALIDATOR, VALIDATOR_STAKE)
        for trainer in self.trainers:
            self.treasury.transfer(trainer, "1 ether")
            self.fund(trainer, self.stakes)
            self.send("stake, trainer", trainer, self.stakes.stake, TRAINER, TRAINER_STAKE)
            self.send("bind a peer key", trainer, self.training.bindPeer, HASH, 2 * HASH)
        wait_until(now() + 8 * DAY)
        for validator in self.validators:
            self.send("stake, mature", validator, self.stakes.mature, validator)
            self.send("stake, renew", validator, self.stakes.renew)
            # Stakes that mature in the same second share a checkpoint, so the gas would depend on this machine's speed.
            wait_until(now() + 2)

    def send(self, action, sender, function, *arguments):
        tx = function(*arguments, {"from": sender})
        self.gas[action] = max(self.gas.get(action, 0), tx.gas_used)

    def fund(self, account, *spenders):
        self.token.transfer(account, 10_000 * HYDRA, {"from": self.treasury})
        for spender in spenders:
            self.token.approve(spender, 10_000 * HYDRA, {"from": account})

    def balances(self, *accounts):
        """Return the accounts' tokens, after collecting what they are owed."""
        for account in filter(self.escrow.owed, accounts):
            self.send("collect", self.stranger, self.escrow.collect, account)
        return [self.token.balanceOf(account) for account in accounts]

    def left_in_escrow(self):
        """Return what is neither burned nor collected by the sponsor and the validators."""
        self.balances(self.sponsor, *self.validators)
        return self.token.balanceOf(self.escrow) - self.escrow.burned()

    def advance(self, action, job):
        self.send(f"advance, {action}", self.stranger, self.settlements.advance, job)

    def start(self, action, function, *terms):
        """Open a job, form its committee and return its ID."""
        self.send(action, self.sponsor, function, JOB, *terms)
        job = self.escrow.jobCount()
        self.advance("request a draw", job)
        chain.mine(2)
        self.advance("draw", job)
        for validator in self.validators:
            self.send("accept a seat", validator, self.committees.accept, job, 1)
        return job

    def move(self, action, function, job, content):
        """Have all validators sign a move, and send it to the function of this name."""
        kind, struct = MOVES[function]
        link = self.training.head(job)["link"]
        values = [chain.id, self.training.address, job, link, kind, keccak(encode([struct], [content]))]
        digest = keccak(encode(["uint256", "address", "uint256", "bytes32", "uint8", "bytes32"], values))
        signatures = [
            Account.sign_message(encode_defunct(digest), each.private_key).signature for each in self.validators
        ]
        self.send(action, self.stranger, getattr(self.training, function), job, content, b"".join(signatures))

    def vote(self, job, result, voters=None, fault=False):
        """Run the three phases of a job's current vote."""
        vote, ballot = self.settlements.round(job)["voteId"], (tuple(result), 0, fault)
        voters = voters or self.validators
        for voter in voters:
            self.send("vote, report", voter, self.voting.report, vote, b"\xff" * 8)
        wait_until(self.voting.vote(vote)["reportEnd"])
        for voter in voters:
            values = [chain.id, self.voting.address, vote, voter.address, ballot, HASH]
            commitment = keccak(encode(["uint256", "address", "uint256", "address", BALLOT, "bytes32"], values))
            self.send("vote, commit", voter, self.voting.commit, vote, commitment)
        wait_until(self.voting.vote(vote)["commitEnd"])
        for voter in voters:
            action = "vote, first reveal" if voter == voters[0] else "vote, reveal"
            self.send(action, voter, self.voting.reveal, vote, ballot, HASH)

    def settle(self, action, job, result):
        """Have the committee agree on a result, and make it final without an appeal."""
        self.vote(job, result)
        self.advance("tally", job)
        wait_until(self.settlements.round(job)["appealEnd"])
        self.advance(action, job)

    def claim(self, action, job, tree, account):
        leaf = (account, tree.rewards[account.address], tree.EVIDENCE, tree.proof(account))
        self.send(action, self.stranger, self.escrow.claim, job, *leaf)


def sign(signers, contract, statement, *values):
    """Return EIP-712 signatures of a statement that is given by its type string."""
    name, _, fields = statement.removesuffix(")").partition("(")
    members = [dict(zip(("type", "name"), field.split(), strict=True)) for field in fields.split(",")]
    message = {member["name"]: value for member, value in zip(members, values, strict=True)}
    title = contract.eip712Domain()["name"]
    domain = {"name": title, "version": "1", "chainId": chain.id, "verifyingContract": contract.address}
    return [Account.sign_typed_data(each.private_key, domain, {name: members}, message).signature for each in signers]


def now():
    """Return the latest block's time. Brownie's `chain.time()` tracks each chain's clock differently."""
    return int(chain[-1].timestamp)


def wait_until(timestamp):
    """Advance the chain to `timestamp`, unless that has passed."""
    if now() < timestamp:
        # Anvil rejects the request that `chain.mine(timestamp=...)` sends.
        response = web3.provider.make_request("evm_mine", [int(timestamp)])
        assert "error" not in response, response
