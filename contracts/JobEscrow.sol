// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {MerkleProof} from "@openzeppelin/contracts/utils/cryptography/MerkleProof.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Bounds} from "./base/Bounds.sol";
import {Deposits} from "./base/Deposits.sol";
import {PausableEntry} from "./base/PausableEntry.sol";

/// @notice What a job pays for: a campaign buys data, and a training job buys gradients.
enum Kind {
    Campaign,
    Training
}

/// @notice The stage of a job. It is Forming until its committee has accepted, and then Active. Settled and Refunded
/// are final. A refunded job has no last result, but the results of its earlier rounds stand.
enum State {
    None,
    Forming,
    Active,
    Settled,
    Refunded
}

/// @notice The terms that a sponsor sets for any kind of job.
/// @param reward The deposit, including `validatorFee`. The opening fee is charged in addition.
/// @param duration The seconds from the committee's acceptance to the end of work.
/// @param window The voting window: the seconds for the committee's acceptance, and for each phase of a vote.
/// @param specHash The hash of the document that describes the job.
/// @param specCid The CID of that document.
struct JobTerms {
    bytes32 specHash;
    string specCid;
    uint96 reward;
    uint96 validatorFee;
    uint32 duration;
    uint32 window;
}

/// @notice The deployment's bounds on the terms of jobs.
/// @param minValidatorFee What one round costs the validators. No round is planned with a smaller fee.
/// @param appealSeconds A result can be appealed for this time plus `appealWindows` of the job's voting windows.
/// @param noticeSeconds After a cancellation, trainers may go on for this time plus the job's voting window.
/// @param roundSeconds The least time between two rounds of pay while a job runs, which bounds a job's gas per day.
/// @param maxMemoryBytes With `maxDiskBytes`, the machine that a job may assume; zero for any. Validators enforce both.
struct Limits {
    uint96 minOpeningFee;
    uint96 minValidatorFee;
    uint32 minWindow;
    uint32 maxWindow;
    uint32 maxDuration;
    uint32 appealSeconds;
    uint8 appealWindows;
    uint32 noticeSeconds;
    uint32 roundSeconds;
    uint64 maxMemoryBytes;
    uint64 maxDiskBytes;
}

/// @notice A job's terms and schedule. Times that have not occurred are zero.
/// @param hasWork Whether a submission has been committed or training has begun, so that there is something to judge.
/// @param formBy The deadline for forming the committee.
/// @param workEnd The end of work, or its upper bound while the committee forms. Like `expiry`, it only moves earlier.
/// @param expiry The time from which the job can be ended even without a last result.
struct Job {
    address sponsor;
    Kind kind;
    State state;
    bool hasWork;
    uint32 duration;
    uint32 window;
    uint96 reward;
    uint96 validatorFee;
    uint32 appealSeconds;
    uint32 noticeSeconds;
    uint40 formBy;
    uint40 startedAt;
    uint40 workEnd;
    uint40 canceledAt;
    uint40 endedAt;
    uint40 expiry;
}

/// @notice What a job has paid and owes, in wei.
/// @param total The sum of the rewards under `root`.
/// @param feeSpent The part of the validator fee that rounds have used.
/// @param root The Merkle root of each account's cumulative reward, from the latest final result.
struct Ledger {
    bytes32 root;
    uint96 total;
    uint96 claimed;
    uint96 feeSpent;
    uint96 refunded;
}

/// @title The terms, schedule and funds of jobs
/// @notice Holds each job's reward until validators have decided who has earned it, and all other funds but stake.
/// Amounts are in wei and times in seconds. Only final results are published here, so every root can be claimed from.
/// Recipients withdraw their payments themselves, so an account that the token blocks delays nobody else.
contract JobEscrow is PausableEntry {
    using Deposits for IERC20;
    using SafeERC20 for IERC20;

    uint256 public constant MIN_FEE_PERCENT = 1;
    uint256 public constant MAX_FEE_PERCENT = 20;
    uint256 private constant OPENING_FEE_DIVISOR = 200;
    uint40 private constant FORMATION_WINDOWS = 8;
    /// @dev The most voting windows that one round takes: a committee vote, a jury vote, its repetition with double
    /// windows, and one window of slack for each transition.
    uint40 private constant ROUND_WINDOWS = 16;

    IERC20 public immutable token;
    /// @notice The ID of the latest job; IDs start at one.
    uint256 public jobCount;
    /// @notice The reward that each account has claimed so far, by job.
    mapping(uint256 jobId => mapping(address account => uint256)) public claimed;
    /// @notice Fees, refunds, bonds and bounties that await `collect`.
    mapping(address account => uint256) public owed;
    /// @notice The tokens that have been forfeited. They stay here forever, because not every token can be destroyed.
    uint256 public burned;
    /// @notice When all work and reveals end in a job that the network's operator has canceled; zero for any other job.
    mapping(uint256 jobId => uint40) public operatorDeadline;
    Limits private _limits;
    mapping(uint256 => Job) private _jobs;
    mapping(uint256 => Ledger) private _ledgers;

    event JobOpened(uint256 indexed jobId, address indexed sponsor, Kind kind, JobTerms terms, uint256 openingFee);
    /// @notice Emitted when a job opens and whenever its `Job` changes.
    event JobUpdated(uint256 indexed jobId, Job job);
    event Claimed(uint256 indexed jobId, address indexed account, uint256 amount, uint256 cumulative);
    event Collected(address indexed account, uint256 amount);
    event JobEnded(uint256 indexed jobId, address indexed sponsor, State state, uint256 refund);

    error UnknownJob(uint256 jobId);
    error InvalidProof(uint256 jobId, bytes32 leaf);
    error NothingToClaim(uint256 jobId, address account, uint256 claimed, uint256 cumulative);
    error ExceedsTotal(uint256 jobId, uint256 sum, uint256 total);

    constructor(IERC20 token_, Limits memory limits_, address deployer, address guardian_)
        PausableEntry(deployer, guardian_)
    {
        Bounds.check("minWindow", limits_.minWindow, 1, limits_.maxWindow);
        Bounds.check("minValidatorFee", limits_.minValidatorFee, 1, type(uint96).max);
        Bounds.check("roundSeconds", limits_.roundSeconds, 1, type(uint32).max);
        token = token_;
        _limits = limits_;
    }

    /// @notice Open a job and take its reward into escrow. The sponsor must have approved the reward and the opening
    /// fee to this contract.
    function open(address sponsor, Kind kind, JobTerms calldata terms)
        external
        onlyController
        whenNotPaused
        returns (uint256 jobId)
    {
        checkTerms(terms);
        jobId = ++jobCount;
        Job storage job_ = _jobs[jobId];
        (job_.sponsor, job_.kind, job_.state) = (sponsor, kind, State.Forming);
        (job_.reward, job_.validatorFee) = (terms.reward, terms.validatorFee);
        (job_.duration, job_.window) = (terms.duration, terms.window);
        job_.appealSeconds = _limits.appealSeconds + _limits.appealWindows * terms.window;
        job_.noticeSeconds = _limits.noticeSeconds + terms.window;
        job_.formBy = uint40(block.timestamp) + FORMATION_WINDOWS * terms.window;
        emit JobOpened(jobId, sponsor, kind, terms, openingFee(terms.reward));
        _schedule(jobId, job_.formBy + terms.duration);
        burned += openingFee(terms.reward);
        token.deposit(sponsor, address(this), terms.reward + openingFee(terms.reward));
    }

    /// @notice Start a job's time for work, because its committee has formed.
    function start(uint256 jobId) external onlyController {
        Job storage job_ = _jobs[jobId];
        (job_.state, job_.startedAt) = (State.Active, uint40(block.timestamp));
        _schedule(jobId, job_.startedAt + job_.duration);
    }

    /// @notice Record that a job has work to judge, so that it can no longer be refunded without a vote.
    function recordWork(uint256 jobId) external onlyController {
        _jobs[jobId].hasWork = true;
        emit JobUpdated(jobId, _jobs[jobId]);
    }

    /// @notice Cancel a job, which closes it to new participants. Trainers get a notice period, and a campaign closes
    /// at once.
    function giveNotice(uint256 jobId) external onlyController {
        _giveNotice(jobId, _jobs[jobId].noticeSeconds);
    }

    /// @notice Cancel a job for the network's operator. Unlike with `giveNotice`, the notice does not include the job's
    /// voting window. It also shortens a running notice.
    /// @dev The sponsor chooses the voting window, so a notice that included it would let a hostile job hold stakes for
    /// days.
    function giveOperatorNotice(uint256 jobId) external onlyController {
        operatorDeadline[jobId] = uint40(block.timestamp) + _limits.noticeSeconds;
        _giveNotice(jobId, _limits.noticeSeconds);
    }

    /// @notice End a job's time for work now, unless it has already ended.
    function endWork(uint256 jobId) external onlyController {
        if (block.timestamp < _jobs[jobId].workEnd) _schedule(jobId, uint40(block.timestamp));
    }

    /// @notice Record that a part of a job's validator fee is spent, which the caller then awards with `credit`.
    function spendFee(uint256 jobId, uint96 amount) external onlyController {
        _ledgers[jobId].feeSpent += amount;
    }

    /// @notice Add to what an account can `collect`, from funds that the caller has deposited or spent. Crediting
    /// account zero burns them.
    function credit(address account, uint256 amount) external onlyController {
        if (account == address(0)) burned += amount;
        else owed[account] += amount;
    }

    /// @notice Make a final result's rewards claimable, by storing their Merkle root. The caller has checked `covers`.
    function publish(uint256 jobId, bytes32 root, uint96 total) external onlyController {
        Ledger storage ledger_ = _ledgers[jobId];
        (ledger_.root, ledger_.total) = (root, total);
    }

    /// @notice End a job and credit the rest of its reward to its sponsor.
    function end(uint256 jobId, State state) external onlyController {
        (Job storage job_, Ledger storage ledger_) = (_jobs[jobId], _ledgers[jobId]);
        (job_.state, job_.endedAt) = (state, uint40(block.timestamp));
        ledger_.refunded = job_.reward - ledger_.feeSpent - ledger_.total;
        emit JobUpdated(jobId, job_);
        emit JobEnded(jobId, job_.sponsor, state, ledger_.refunded);
        owed[job_.sponsor] += ledger_.refunded;
    }

    /// @notice Transfer to an account the fees, refunds and bonds that it is `owed`, if any. Anyone may call this.
    function collect(address account) external {
        uint256 amount = owed[account];
        if (amount == 0) return;
        owed[account] = 0;
        emit Collected(account, amount);
        token.safeTransfer(account, amount);
    }

    /// @notice Transfer to an account its reward from a job, less its earlier claims. Anyone may call this.
    /// @param cumulative The account's whole reward so far, as in its leaf of the Merkle tree.
    /// @param evidence The value in that leaf that says what the reward is for.
    /// @param proof The Merkle proof of the leaf.
    function claim(uint256 jobId, address account, uint256 cumulative, bytes32 evidence, bytes32[] calldata proof)
        external
        returns (uint256 amount)
    {
        Ledger storage ledger_ = _ledgers[jobId];
        bytes32 leaf = keccak256(bytes.concat(keccak256(abi.encode(jobId, account, cumulative, evidence))));
        if (!MerkleProof.verifyCalldata(proof, ledger_.root, leaf)) revert InvalidProof(jobId, leaf);
        uint256 received = claimed[jobId][account];
        if (cumulative <= received) revert NothingToClaim(jobId, account, received, cumulative);
        amount = cumulative - received;
        uint256 sum = ledger_.claimed + amount;
        if (sum > ledger_.total) revert ExceedsTotal(jobId, sum, ledger_.total);
        ledger_.claimed = uint96(sum);
        claimed[jobId][account] = cumulative;
        emit Claimed(jobId, account, amount, cumulative);
        token.safeTransfer(account, amount);
    }

    /// @notice The fee that is burned when a job opens. It grows with the reward, so that opening jobs until a
    /// favorable committee is drawn is never cheap.
    function openingFee(uint256 reward) public view returns (uint256) {
        return Math.max(_limits.minOpeningFee, reward / OPENING_FEE_DIVISOR);
    }

    /// @notice Revert with OutOfRange unless the deployment admits these terms.
    function checkTerms(JobTerms calldata terms) public view {
        uint256 minFee = _limits.minValidatorFee;
        Bounds.checkCid(terms.specCid);
        Bounds.check("window", terms.window, _limits.minWindow, _limits.maxWindow);
        Bounds.check("duration", terms.duration, _limits.minWindow, _limits.maxDuration);
        Bounds.check("reward", terms.reward, minFee * 100 / MAX_FEE_PERCENT, type(uint96).max);
        minFee = Math.max(minFee, terms.reward * MIN_FEE_PERCENT / 100);
        Bounds.check("validatorFee", terms.validatorFee, minFee, terms.reward * MAX_FEE_PERCENT / 100);
    }

    /// @notice Whether a job can afford rewards that sum to `total`, and `total` is no less than what it has already
    /// published.
    function covers(uint256 jobId, uint96 total) external view returns (bool) {
        Job storage job_ = _jobs[jobId];
        return total >= _ledgers[jobId].total && total <= job_.reward - job_.validatorFee;
    }

    /// @notice The end of a job's time for work. This costs less gas than reading it from `job`.
    function workEndOf(uint256 jobId) external view returns (uint40) {
        return _jobs[jobId].workEnd;
    }

    /// @notice A job's terms, state and schedule. Reverts with UnknownJob if there is no such job.
    function job(uint256 jobId) external view returns (Job memory) {
        if (_jobs[jobId].state == State.None) revert UnknownJob(jobId);
        return _jobs[jobId];
    }

    /// @notice What a job has paid and owes.
    function ledger(uint256 jobId) external view returns (Ledger memory) {
        return _ledgers[jobId];
    }

    /// @notice The deployment's bounds on the terms of jobs.
    function limits() external view returns (Limits memory) {
        return _limits;
    }

    function _giveNotice(uint256 jobId, uint32 noticeSeconds) private {
        Job storage job_ = _jobs[jobId];
        job_.canceledAt = uint40(block.timestamp);
        uint40 noticeEnd = job_.canceledAt + (job_.kind == Kind.Training ? noticeSeconds : 0);
        _schedule(jobId, uint40(Math.min(noticeEnd, job_.workEnd)));
    }

    /// @dev In a training job, an interim round may have opened just before the end of work, and two closing rounds may
    /// follow it. A campaign has one round, and as much time again for repeated jury votes.
    function _schedule(uint256 jobId, uint40 workEnd) private {
        Job storage job_ = _jobs[jobId];
        job_.workEnd = workEnd;
        uint40 rounds = job_.kind == Kind.Training ? 3 : 2;
        job_.expiry = workEnd + rounds * (ROUND_WINDOWS * job_.window + job_.appealSeconds);
        emit JobUpdated(jobId, job_);
    }
}
