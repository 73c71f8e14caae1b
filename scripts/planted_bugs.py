"""Remove the contracts' defenses one at a time. Exit with status 1 unless a Forge test fails for each.

    python scripts/planted_bugs.py [PATTERN] [--all] [--count 8] [--seed 1] [--suite REGEX]

Guards (reverts, range checks and modifiers) are found in the sources, and `RULES` lists the other defenses.
tests/forge/System.sol deploys a mutant from the environment, so neither the sources nor Forge's build change.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
COMPILER = ROOT / ".home" / ".solcx" / "solc-v0.8.28"
# Starting the compiler takes longer than compiling a mutant, but its WebAssembly build crashes on large inputs.
BATCH = 6
GUARDS = {
    r"\brevert \w+\([^;]*;|(?<=[ )] )(?:Bounds\.check|(?:committees\.|_)?(?:require|check|verify))\w*\([^;{]*;": "{}",
    r"(?<!modifier )(?:onlyController|whenNotPaused)": "",
}
# The deployed contract in which each base contract or library is tested.
HOSTS = {
    "Bounds": "JobEscrow",
    "Controlled": "Voting",
    "PausableEntry": "JobEscrow",
    "Sortition": "StakeManager",
    "Deposits": "StakeManager",
}
RULES = {
    "BlockhashBeacon": {"block.number + 1": "block.number - 1"},
    "DrandBeacon": {"time + leadSeconds": "time", "period + 2": "period + 1"},
    "Forwarder": {"_useNonce(order.owner)": "nonces(order.owner)", "catch {}": "catch { revert(); }"},
    "Sortition": {"abi.encode(seed, stratum)": "abi.encode(seed)"},
    "StakeManager": {
        "uint40(block.timestamp) + maturitySeconds": "uint40(block.timestamp)",
        "matured < minValidatorStake ? 0 : matured": "matured",
        "account.active - account.allocated": "account.active",
        "account.unbonding = 0;": "",
        "active < _weights[operator].latest()": "false",
        " || block.timestamp < account.leaseEnd": "",
        "!account.warned": "false",
        "leaseSeconds / GRACE_DIVISOR": "0",
        "delete account.maturesAt;": "",
        " && account.maturesAt == 0": "",
    },
    "JobEscrow": {
        "terms.reward + openingFee(terms.reward)": "terms.reward",
        "owed[account] = 0;": "",
        "reward / OPENING_FEE_DIVISOR": "0",
        "terms.reward * MIN_FEE_PERCENT / 100": "0",
        "terms.reward * MAX_FEE_PERCENT / 100": "terms.reward",
        "? 3 : 2": "? 2 : 2",
        "if (block.timestamp < _jobs[jobId].workEnd) ": "",
        "? noticeSeconds :": "? 0 :",
        "noticeSeconds : 0": "noticeSeconds : noticeSeconds",
        "_giveNotice(jobId, _limits.noticeSeconds)": "_giveNotice(jobId, _jobs[jobId].noticeSeconds)",
        "Math.min(noticeEnd, job_.workEnd)": "noticeEnd",
        "total >= _ledgers[jobId].total && ": "",
        "job_.reward - job_.validatorFee": "job_.reward",
        "claimed[jobId][account] = cumulative;": "",
        "ledger_.claimed = uint96(sum);": "",
    },
    "Committees": {
        "QUORUM = 12": "QUORUM = 6",
        "draw(committee_.snapshot": "draw(uint40(block.timestamp)",
        "uint40(block.timestamp - 1), 0": "uint40(block.timestamp), 0",
        "requiredStake(jobId, msg.sender)": "0",
        "seat_.accepted ? seat_.weight : 0": "seat_.weight",
        "if (committee_.draw == DRAWS) return false;": "",
        "Math.min(block.timestamp + job.window, job.formBy)": "block.timestamp + job.window",
        " || job.endedAt != 0": "",
        "signer <= previous": "signer < previous",
        "!seat_.accepted": "seat_.weight == 0",
        "weight == 0 || weight <": "weight <",
    },
    "Voting": {
        "voteId, validator, ballot, salt": "voteId, ballot, salt",
        "abi.encode(result_)": "abi.encode(result_.root, result_.total)",
        "total / 2 + 1": "total / 2",
        "roundOpenedAt - 1": "roundOpenedAt",
        " && hash != vote_.contested": "",
        "vote_.attempt != 0 || ": "vote_.attempt > 1 || ",
        " || acted < vote_.quorum": "",
        " + graceSeconds;": ";",
        "disagreeing < _votes[voteId].quorum": "true",
    },
    "Settlements": {
        "uint40(block.timestamp) + job.appealSeconds": "uint40(block.timestamp)",
        "round_.openedAt, window": "uint40(block.timestamp), window",
        "APPEAL_FEE_MULTIPLE = 2": "APPEAL_FEE_MULTIPLE = 0",
        "vote.faulted >= vote.quorum": "vote.faulted != 0",
        "committees.slash(jobId, backers[i])": "0",
        "slashed / 2": "slashed",
        "if (review > round_.review) ": "",
        "delete result.penalties;": "{}",
        " && escrow.covers(jobId, result.total)": "",
        "!decided && _canRetry(round_, job)": "false",
        "round_.escalated ? 1 : 0": "0",
        "block.timestamp >= job.expiry || ": "",
        "if (block.timestamp >= job.expiry) return true;": "",
        " && block.timestamp >= nextRoundAt(jobId)": "",
        " || round_.number >= rounds": "",
        "job.validatorFee / 2 / limits.minValidatorFee": "12",
        "delete _payouts[voteId];": "",
        "payout.page += 1;": "",
        "= result.last || voteId": "= voteId",
        " || voteId != round_.committeeVoteId": "",
        "            escrow.endWork(jobId);": "",
        "_registry(job).hasLateInputs(jobId)": "false",
        " && block.timestamp < job.expiry": "",
        "last ? rest : rest / 2": "rest",
        "job.validatorFee * elapsed": "0 * elapsed",
        " || escrow.operatorDeadline(jobId) != 0": "",
        "_pay(jobId, address(0), fee);": "_pay(jobId, job.sponsor, fee);",
        "_pay(jobId, round_.challenger, juryFee);": "",
        "committees.release(jobId);": "",
        "3 * blocking": "18 * blocking",
        "round_.review == Review.Replaced": "false",
    },
    "SubmissionRegistry": {
        "fee + _terms[jobId].bond": "_terms[jobId].bond",
        "(number ** 4 - (number - 1) ** 4)": "1",
        "invited && _isHosted": "invited",
        "if (invited && _isHosted)": "if (_isHosted)",
        "entry.usedItems += lot.itemCount;": "",
        "entry.freeItems += lot.itemCount;": "",
        "if (!_isHosted) return;": "",
        "guaranteed < lot.minGuaranteed": "false",
        "entry.maxItems += lot.itemCount;": "entry.maxItems += 2 * lot.itemCount;",
        "_takePlace(jobId, job, lot.itemCount);": "lot.itemCount;",
        "covered < lot.minUnchecked": "false",
        "guaranteed < itemCount": "false",
        " || block.timestamp < _revealBy(submissionId)": "",
        "if (!_isHosted) return deadline;": "",
        "deadline = uint40(Math.max(deadline, escrow.workEndOf(jobId)));": "",
        "operatorDeadline != 0 && operatorDeadline < deadline": "false",
        " && operatorDeadline < deadline": "",
        "if (entry.payer != address(0)) ": "",
        "_useNonce(contributor)": "nonces(contributor)",
        "if (!job.hasWork) escrow.recordWork(jobId);": "",
        " && block.timestamp >= escrow.workEndOf(jobId)": "",
        "entry.shown && !": "!",
        " && !unavailable": "",
        "_submissions[submissionId].payer = address(0);": "",
    },
    "TrainingRegistry": {
        "if (escrow.job(jobId).hasWork) return;": "",
        " && escrow.job(jobId).endedAt != 0;": ";",
        "MIN_FEE_MULTIPLE = 4": "MIN_FEE_MULTIPLE = 1",
        "block.chainid, ": "",
        "jobId, head_.link, kind": "head_.link, kind",
        "head_.link = link;": "",
        "head_.step = certificate.step;": "",
        "if (certificate.step == steps) escrow.endWork(jobId);": "",
        "hasOwnQuota ? msg.sender : OUTSIDERS": "OUTSIDERS",
        "msg.sender == job.sponsor || ": "",
        "committees.weightOf(jobId, msg.sender) != 0": "true",
        "docket_.period += 1;": "",
        "docket_.closed = closing;": "",
        "number >= docket_.heard": "number >= docket_.count",
        "if (number >= docket_.judged) ": "",
        "number < _dockets[jobId].judged": "number < _dockets[jobId].heard",
        "if (!accusation_.bonded) return;": "",
        "if (!_accusations[jobId][number].bonded) return false;": "",
        "uint96 amount = entry.allocation;": "uint96 amount = 0;",
        "reward = amount / STAKE_DIVISOR": "reward = amount",
        "!entry.wasSeated || ": "",
        " || entry.wasSeated": "",
        "free < needed": "false",
        "entry.peerKey == 0 || _freeStake": "_freeStake",
        "_freeStake(account) < needed || ": "",
    },
}


@dataclass(frozen=True)
class Bug:
    """A source file without one of its defenses."""

    path: Path
    source: str
    description: str

    @property
    def contract(self) -> str:
        """The contract to deploy."""
        return HOSTS.get(self.path.stem, self.path.stem)


def main() -> int:
    parser = argparse.ArgumentParser(description="Check that removing a defense of the contracts fails a Forge test.")
    parser.add_argument("pattern", nargs="?", default="", help="regular expression for the bugs' descriptions")
    parser.add_argument("--all", action="store_true", help="plant every matching bug instead of a sample")
    parser.add_argument("--count", type=int, default=8, help="size of the sample (default: 8)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--suite", help="run only the matching test contracts, such as Invariants")
    options = parser.parse_args()
    bugs = [bug for bug in find_bugs() if re.search(options.pattern, bug.description)]
    if not bugs:
        parser.error(f"no defense matches {options.pattern!r}")
    if not options.all:
        bugs = random.Random(options.seed).sample(bugs, min(options.count, len(bugs)))
    if test := failing_test(options.suite or ".", {}):
        raise SystemExit(f"{test} fails without a planted bug; see: python scripts/forge.py test")
    missed = 0
    for start in range(0, len(bugs), BATCH):
        for bug, code in compile_bugs(bugs[start : start + BATCH]):
            test = detect(bug, code, options.suite)
            missed += test is None
            print(f"{bug.description}: {test or 'MISSED'}", flush=True)
    print(f"{len(bugs) - missed} of {len(bugs)} planted bugs detected")
    return 1 if missed else 0


def read_sources() -> dict[Path, str]:
    return {path.relative_to(ROOT): path.read_text("utf-8") for path in sorted(ROOT.glob("contracts/**/*.sol"))}


def find_bugs() -> Iterator[Bug]:
    for path, text in read_sources().items():
        rules = RULES.get(path.stem, {})
        if stale := [old for old in rules if text.count(old) != 1]:
            raise SystemExit(f"{path} must contain each of {stale} exactly once; update RULES")
        for pattern, new in (GUARDS | {re.escape(old): new for old, new in rules.items()}).items():
            for found in re.finditer(pattern, text):
                line = text.count("\n", 0, found.start()) + 1
                source = text[: found.start()] + new + text[found.end() :]
                yield Bug(path, source, f"{path.name}:{line} `{found.group().strip()}` -> `{new}`")


def compile_bugs(bugs: list[Bug]) -> Iterator[tuple[Bug, str]]:
    """Yield each bug with the creation bytecode of its contract."""
    sources = {
        f"{index}/{path.as_posix()}": {"content": text}
        for index, bug in enumerate(bugs)
        for path, text in (read_sources() | {bug.path: bug.source}).items()
    }
    targets = {f"{index}/contracts/{bug.contract}.sol": bug for index, bug in enumerate(bugs)}
    settings = {
        "evmVersion": "paris",
        "remappings": ["@openzeppelin/=node_modules/@openzeppelin/", "@kevincharm/=node_modules/@kevincharm/"],
        "outputSelection": {name: {bug.contract: ["evm.bytecode.object"]} for name, bug in targets.items()},
    }
    request = json.dumps({"language": "Solidity", "sources": sources, "settings": settings})
    output = json.loads(subprocess.check_output([COMPILER, "--standard-json"], input=request, text=True))
    if errors := [error["formattedMessage"] for error in output.get("errors", []) if error["severity"] == "error"]:
        raise SystemExit("a planted bug does not compile:\n" + "".join(errors))
    for name, bug in targets.items():
        yield bug, output["contracts"][name][bug.contract]["evm"]["bytecode"]["object"]


def detect(bug: Bug, code: str, suite: str | None) -> str | None:
    """Return a test that fails with the bug, trying the likeliest suites first."""
    likeliest = [f"{bug.contract}|Deployment|Moves|Accusations", "Settlements|Committees|Operator", "Attacks", "."]
    for pattern in [suite] if suite else likeliest:
        if test := failing_test(pattern, {f"PLANTED_{bug.contract}": f"0x{code}"}):
            return test
    return None


def failing_test(suite: str, variables: dict[str, str]) -> str | None:
    """Run the matching suites. Fuzzed invariants are left to their seeded runs, which are reproducible."""
    command = [sys.executable, str(ROOT / "scripts" / "forge.py"), "test", "--fail-fast", "--match-contract", suite]
    command += ["--no-match-test", "^invariant_"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | variables)
    if failure := re.search(r"^\[FAIL.*\] (\w+)\(", done.stdout, re.MULTILINE):
        return failure.group(1)
    if done.returncode or "[PASS]" not in done.stdout:
        raise SystemExit(f"Forge did not run the suites {suite!r}:\n{done.stdout}{done.stderr}")
    return None


if __name__ == "__main__":
    sys.exit(main())
