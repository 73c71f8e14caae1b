// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {MerkleProof} from "@openzeppelin/contracts/utils/cryptography/MerkleProof.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Bounds} from "./base/Bounds.sol";
import {Deposits} from "./base/Deposits.sol";
import {PausableEntry} from "./base/PausableEntry.sol";

enum Kind {
    Campaign,
    Training
}

/// @notice Settled and Refunded are final. A refunded job has no last result, but its interim results stand.
enum State {
    None,
    Forming,
    Active,
    Settled,
    Refunded
}

/// @notice The terms that all kinds of job share.
/// @param reward The deposit, including `validatorFee`. The opening fee is charged in addition.
/// @param duration Time from the committee's acceptance to the end of work.
/// @param window Time for the acceptance, and for each phase of a vote.
struct JobTerms {
    bytes32 specHash;
    string specCid;
    uint96 reward;
    uint96 validatorFee;
    uint32 duration;
    uint32 window;
}

/// @notice The deployment's bounds on terms.
/// @param minValidatorFee What one round costs the validators. No round is planned with a smaller fee.
/// @param appealSeconds A job's appeal period is this plus `appealWindows` of its windows.
/// @param noticeSeconds A job's notice period is this plus its window.
/// @param roundSeconds Interim rounds are at least this far apart, which bounds a job's gas per day.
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
/// @param hasWork Whether a submission was committed or a launch at training begun.
/// @param formBy Deadline for forming the committee.
/// @param workEnd End of work; while Forming, its upper bound. Like `expiry`, it only moves earlier.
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

/// @notice A job's payments.
/// @param total Cumulative rewards under `root`.
/// @param feeSpent The part of the validator fee that rounds have used.
struct Ledger {
    bytes32 root;
    uint96 total;
    uint96 claimed;
    uint96 feeSpent;
    uint96 refunded;
}

/// @title The terms, schedule and funds of jobs
/// @notice Amounts are in wei and times in seconds. Only final results are published here, so every root is claimable.
/// It holds all funds but stake. Payments are pulled, so an account that the token blocks delays nobody else.
contract JobEscrow is PausableEntry {
    using Deposits for IERC20;
    using SafeERC20 for IERC20;

    uint256 public constant MIN_FEE_PERCENT = 1;
    uint256 public constant MAX_FEE_PERCENT = 20;
    uint256 private constant OPENING_FEE_DIVISOR = 200;
    uint40 private constant FORMATION_WINDOWS = 8;
    /// @dev A committee vote, a jury vote, its repetition with double windows, and a window of slack per transition.
    uint40 private constant ROUND_WINDOWS = 16;

    IERC20 public immutable token;
    /// @notice The ID of the latest job; IDs start at one.
    uint256 public jobCount;
    /// @notice What each account has received, by job.
    mapping(uint256 jobId => mapping(address account => uint256)) public claimed;
    /// @notice Fees, refunds, bonds and bounties that await `collect`.
    mapping(address account => uint256) public owed;
    /// @notice What has been forfeited. It stays here for ever, because not every token can be destroyed.
    uint256 public burned;
    /// @notice When the operator's notice for a job ends, and with it all work and reveals; zero if it has given none.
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

    /// @notice Open a job for a registry's caller, who must have approved the reward and the opening fee to this contract.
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

    /// @notice Start the work, because the committee has formed.
    function start(uint256 jobId) external onlyController {
        Job storage job_ = _jobs[jobId];
        (job_.state, job_.startedAt) = (State.Active, uint40(block.timestamp));
        _schedule(jobId, job_.startedAt + job_.duration);
    }

    /// @notice Record that there is work to judge.
    function recordWork(uint256 jobId) external onlyController {
        _jobs[jobId].hasWork = true;
        emit JobUpdated(jobId, _jobs[jobId]);
    }

    /// @notice Close a job to new participants. Trainers get a notice period, and a campaign closes at once.
    function giveNotice(uint256 jobId) external onlyController {
        _giveNotice(jobId, _jobs[jobId].noticeSeconds);
    }

    /// @notice Like `giveNotice`, but with only the deployment's part of the notice. It also shortens a running notice.
    /// @dev The sponsor chooses the window, so a notice that included it would let a hostile job hold stakes for days.
    function giveOperatorNotice(uint256 jobId) external onlyController {
        operatorDeadline[jobId] = uint40(block.timestamp) + _limits.noticeSeconds;
        _giveNotice(jobId, _limits.noticeSeconds);
    }

    /// @notice End the work now, unless it has already ended.
    function endWork(uint256 jobId) external onlyController {
        if (block.timestamp < _jobs[jobId].workEnd) _schedule(jobId, uint40(block.timestamp));
    }

    /// @notice Set part of the validator fee aside, for the caller to `credit`.
    function spendFee(uint256 jobId, uint96 amount) external onlyController {
        _ledgers[jobId].feeSpent += amount;
    }

    /// @notice Award funds that the caller has deposited or set aside. Account zero burns them.
    function credit(address account, uint256 amount) external onlyController {
        if (account == address(0)) burned += amount;
        else owed[account] += amount;
    }

    /// @notice Publish a final root, for which the caller has checked `covers`.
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

    /// @notice Pay an account what it is `owed`, if anything. Anyone may call this.
    function collect(address account) external {
        uint256 amount = owed[account];
        if (amount == 0) return;
        owed[account] = 0;
        emit Collected(account, amount);
        token.safeTransfer(account, amount);
    }

    /// @notice Pay an account its cumulative reward minus earlier claims. Anyone may call this.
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

    /// @notice What opening a job burns. It grows with the reward, so that grinding for a committee is never cheap.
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

    /// @notice Whether a job can pay this cumulative amount, and it takes no reward back.
    function covers(uint256 jobId, uint96 total) external view returns (bool) {
        Job storage job_ = _jobs[jobId];
        return total >= _ledgers[jobId].total && total <= job_.reward - job_.validatorFee;
    }

    /// @notice One field of `job`, for callers to which gas matters.
    function workEndOf(uint256 jobId) external view returns (uint40) {
        return _jobs[jobId].workEnd;
    }

    function job(uint256 jobId) external view returns (Job memory) {
        if (_jobs[jobId].state == State.None) revert UnknownJob(jobId);
        return _jobs[jobId];
    }

    function ledger(uint256 jobId) external view returns (Ledger memory) {
        return _ledgers[jobId];
    }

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
