// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Deposits} from "./base/Deposits.sol";
import {Committee, Committees} from "./Committees.sol";
import {IRegistry} from "./interfaces/IRegistry.sol";
import {Job, JobEscrow, Kind, Limits, State} from "./JobEscrow.sol";
import {Result, Vote, Voting} from "./Voting.sol";

/// @notice Where a job's latest round stands: none is open, its vote is running, or its result is waiting for appeals.
enum Stage {
    Idle,
    Voting,
    Appealable
}

/// @notice The jury's answer to an appeal. Replaced means that the jury has found another result, and Faulted that the
/// committee's was provably false. Only Faulted slashes the committee.
enum Review {
    None,
    Undecided,
    Upheld,
    Replaced,
    Faulted
}

/// @notice A job's latest round, which is one judgment of the work so far.
/// @param number The number of the round, from one. Failed rounds count too.
/// @param closing Whether the round opened after the end of work. Earlier rounds are called interim.
/// @param escalated Whether the jury has replaced the committee for the rest of the job.
/// @param attempt Zero in the committee's vote; counts the jury's votes since its failure or the appeal.
/// @param appealEnd The deadline for appeals; zero unless a committee's result is pending.
/// @param juryFee The challenger's payment, until the appeal is decided.
struct Round {
    uint32 number;
    Stage stage;
    Review review;
    bool closing;
    bool escalated;
    uint8 attempt;
    uint40 openedAt;
    uint40 appealEnd;
    uint64 voteId;
    uint64 committeeVoteId;
    address challenger;
    uint96 juryFee;
}

/// @title The life cycle of jobs: rounds, appeals, fees and slashing
/// @notice Moves each job from the forming of its committee through its rounds to its end, as docs/protocol.md
/// describes. In a round, the committee votes on the pay for the work so far. Anyone may appeal the result to a jury of
/// all validators, and it becomes final afterward. This contract holds no funds: its payments are credits in the
/// escrow.
contract Settlements {
    using Deposits for IERC20;

    /// @dev A fee for the backers of a vote, who are the voters for its winning result. `rest` is what is left for
    /// those from `page` on.
    struct Payout {
        uint96 amount;
        uint96 rest;
        uint64 page;
    }

    /// @notice An appeal costs this multiple of the job's validator fee.
    uint96 public constant APPEAL_FEE_MULTIPLE = 2;
    uint256 public constant MAX_INTERIM_ROUNDS = 12;
    uint40 private constant NEVER = type(uint40).max;
    uint8 private constant JURY_ATTEMPTS = 2;
    uint8 private constant CLOSING_ATTEMPTS = 5;

    IERC20 public immutable token;
    JobEscrow public immutable escrow;
    Committees public immutable committees;
    Voting public immutable voting;
    IRegistry public immutable submissions;
    IRegistry public immutable training;
    /// @notice The account that may cancel any job. It is the host's on a hosted network, and zero on a public one.
    address public immutable operator;

    mapping(uint256 => Round) private _rounds;
    mapping(uint256 voteId => Payout) private _payouts;

    /// @notice A round has opened. It judges the work and the accusations whose events precede this one.
    event RoundOpened(uint256 indexed jobId, uint32 indexed round, bool closing, address opener);
    /// @notice The committee has agreed on a result, which can be appealed until `appealEnd`.
    event ResultProposed(uint256 indexed jobId, uint32 indexed round, uint64 voteId, Result result, uint40 appealEnd);
    event Appealed(uint256 indexed jobId, uint32 indexed round, address indexed challenger, uint256 fee);
    event AppealDecided(uint256 indexed jobId, uint32 indexed round, uint64 voteId, Review review);
    /// @notice The result is final. It is shown as applied: `last` if the job ends with it, and without penalties if its
    /// review is Undecided.
    event RoundSettled(uint256 indexed jobId, uint32 indexed round, uint64 voteId, Result result, Review review);
    /// @notice A round has ended without a result, because no vote reached a quorum in time.
    event RoundFailed(uint256 indexed jobId, uint32 indexed round);
    /// @notice A validator's fee or a challenger's reward was credited, or burned if `account` is zero.
    event FeePaid(uint256 indexed jobId, address indexed account, uint256 amount);
    /// @notice More jurors have earned a fee than one transaction can pay. `continuePayout` pays the others.
    event PayoutSuspended(uint256 indexed jobId, uint64 voteId);

    error NothingDue(uint256 jobId);
    error CannotOpenRound(uint256 jobId, uint32 round);
    error NotAppealable(uint256 jobId, uint32 round);
    error NotSponsor(uint256 jobId, address caller);
    error NotOperator(address caller);
    error NotCancelable(uint256 jobId);

    constructor(
        IERC20 token_,
        JobEscrow escrow_,
        Committees committees_,
        Voting voting_,
        IRegistry submissions_,
        IRegistry training_,
        // A public deployment has no operator, so zero is valid.
        // slither-disable-next-line missing-zero-check
        address operator_
    ) {
        (token, escrow, committees, voting) = (token_, escrow_, committees_, voting_);
        (submissions, training, operator) = (submissions_, training_, operator_);
    }

    /// @notice Take every step of a job that is due: form its committee, count a vote, finalize a result, open the
    /// closing round, or end the job. Anyone may call this. After the job's expiry, one call ends it.
    function advance(uint256 jobId) external {
        if (!isDue(jobId)) revert NothingDue(jobId);
        Job memory job = escrow.job(jobId);
        if (job.state == State.Forming) {
            if (block.timestamp >= job.formBy || !committees.advance(jobId)) _end(jobId, State.Refunded);
            return;
        }
        Round storage round_ = _rounds[jobId];
        if (round_.stage == Stage.Voting && voting.isOver(round_.voteId)) _tally(jobId, job);
        if (round_.stage == Stage.Appealable && block.timestamp >= round_.appealEnd) {
            _finalize(jobId, job, round_.committeeVoteId);
        }
        // The round may have ended the work or the job.
        job = escrow.job(jobId);
        if (block.timestamp < job.workEnd || job.endedAt != 0) return;
        if (!job.hasWork) _endUnused(jobId, job);
        else if (block.timestamp >= job.expiry || (round_.stage == Stage.Idle && round_.closing)) _abandon(jobId, job);
        else if (round_.stage == Stage.Idle) _openRound(jobId, job);
    }

    /// @notice Open round `number` of a running training job, so that its work so far gets paid. Anyone may call this
    /// from `nextRoundAt` on.
    function openRound(uint256 jobId, uint32 number) external {
        (Job memory job, Round storage round_) = (escrow.job(jobId), _rounds[jobId]);
        bool running = job.hasWork && block.timestamp < job.workEnd;
        bool ready = round_.stage == Stage.Idle && block.timestamp >= nextRoundAt(jobId);
        if (!running || !ready || number != round_.number + 1) revert CannotOpenRound(jobId, number);
        _openRound(jobId, job);
    }

    /// @notice Appeal the committee's result of round `number` to a jury of all validators. The caller must have
    /// approved `appealFee` to this contract.
    function appeal(uint256 jobId, uint32 number) external {
        Round storage round_ = _rounds[jobId];
        if (round_.stage != Stage.Appealable || number != round_.number || block.timestamp >= round_.appealEnd) {
            revert NotAppealable(jobId, number);
        }
        (round_.challenger, round_.juryFee) = (msg.sender, appealFee(jobId));
        emit Appealed(jobId, number, msg.sender, round_.juryFee);
        _openVote(jobId, escrow.job(jobId), 1);
        token.deposit(msg.sender, address(escrow), round_.juryFee);
    }

    /// @notice Credit their fees to the next group of a vote's backers, while `unpaid` is not zero. Anyone may call
    /// this, at any time.
    function continuePayout(uint64 voteId) external {
        Payout memory payout = _payouts[voteId];
        delete _payouts[voteId];
        _payPage(voteId, payout);
    }

    /// @notice Cancel a job as its sponsor: at once if it has no work, and otherwise after that work is settled.
    function cancel(uint256 jobId) external {
        Job memory job = escrow.job(jobId);
        if (msg.sender != job.sponsor) revert NotSponsor(jobId, msg.sender);
        if (job.endedAt != 0 || job.canceledAt != 0) revert NotCancelable(jobId);
        escrow.giveNotice(jobId);
        if (!job.hasWork) _endUnused(jobId, job);
    }

    /// @notice Cancel anybody's job as the `operator`, even one that its sponsor has already canceled. Work is paid as after
    /// `cancel`, but the notice is short, whatever the job's terms.
    function cancelAsOperator(uint256 jobId) external {
        if (msg.sender != operator) revert NotOperator(msg.sender);
        Job memory job = escrow.job(jobId);
        if (job.endedAt != 0 || escrow.operatorDeadline(jobId) != 0) revert NotCancelable(jobId);
        escrow.giveOperatorNotice(jobId);
        if (!job.hasWork) _endUnused(jobId, job);
    }

    /// @notice Whether `advance` has anything to do for a job now.
    function isDue(uint256 jobId) public view returns (bool) {
        (Job memory job, Round storage round_) = (escrow.job(jobId), _rounds[jobId]);
        if (job.state == State.Forming) return block.timestamp >= job.formBy || committees.isDue(jobId);
        if (job.state != State.Active) return false;
        if (block.timestamp >= job.expiry) return true;
        if (round_.stage == Stage.Voting) return voting.isOver(round_.voteId);
        if (round_.stage == Stage.Appealable) return block.timestamp >= round_.appealEnd;
        return block.timestamp >= job.workEnd && !_registry(job).awaitsInputs(jobId);
    }

    /// @notice The earliest time at which `openRound` can pay a running training job again, or the largest uint40 if it
    /// cannot.
    function nextRoundAt(uint256 jobId) public view returns (uint40) {
        (Job memory job, Round storage round_) = (escrow.job(jobId), _rounds[jobId]);
        uint256 rounds = _interimRounds(job);
        if (job.state != State.Active || round_.number >= rounds) return NEVER;
        uint40 previous = round_.number == 0 ? job.startedAt : round_.openedAt;
        uint40 next = previous + uint40(job.duration / (rounds + 1));
        return Math.max(next, block.timestamp) < job.workEnd ? next : NEVER;
    }

    /// @notice The wei that an appeal costs in a job.
    function appealFee(uint256 jobId) public view returns (uint96) {
        return APPEAL_FEE_MULTIPLE * escrow.job(jobId).validatorFee;
    }

    /// @notice The wei of a vote's fee that await `continuePayout`.
    function unpaid(uint64 voteId) external view returns (uint96) {
        return _payouts[voteId].rest;
    }

    /// @notice The state of a job's latest round.
    function round(uint256 jobId) external view returns (Round memory) {
        return _rounds[jobId];
    }

    function _openRound(uint256 jobId, Job memory job) private {
        Round storage round_ = _rounds[jobId];
        round_.number += 1;
        (round_.openedAt, round_.closing) = (uint40(block.timestamp), block.timestamp >= job.workEnd);
        round_.review = Review.None;
        emit RoundOpened(jobId, round_.number, round_.closing, msg.sender);
        _registry(job).cutOff(jobId);
        _openVote(jobId, job, round_.escalated ? 1 : 0);
        round_.committeeVoteId = round_.escalated ? 0 : round_.voteId;
    }

    function _openVote(uint256 jobId, Job memory job, uint8 attempt) private {
        Round storage round_ = _rounds[jobId];
        bytes32 contested = round_.appealEnd == 0 ? bytes32(0) : voting.vote(round_.committeeVoteId).winner;
        (round_.stage, round_.attempt) = (Stage.Voting, attempt);
        uint32 window = _window(job, attempt);
        round_.voteId = voting.open(jobId, round_.number, round_.openedAt, window, attempt, contested);
    }

    /// @dev Acts on a vote that is over: proposes its result, decides an appeal, repeats the vote, or fails the round.
    function _tally(uint256 jobId, Job memory job) private {
        Round storage round_ = _rounds[jobId];
        (Vote memory vote, Result memory result) = (voting.vote(round_.voteId), voting.result(round_.voteId));
        bool decided = vote.winner != 0 && escrow.covers(jobId, result.total);
        if (decided && round_.attempt == 0) {
            (round_.stage, round_.appealEnd) = (Stage.Appealable, uint40(block.timestamp) + job.appealSeconds);
            emit ResultProposed(jobId, round_.number, round_.voteId, result, round_.appealEnd);
            return;
        }
        if (vote.contested != 0) {
            if (vote.faulted >= vote.quorum) _review(jobId, Review.Faulted);
            else if (decided) _review(jobId, vote.winner == vote.contested ? Review.Upheld : Review.Replaced);
        }
        bool pending = round_.appealEnd != 0;
        if (!decided && _canRetry(round_, job)) return _openVote(jobId, job, round_.attempt + 1);
        uint256 juryFee = round_.juryFee;
        round_.juryFee = 0;
        if (round_.review == Review.Replaced) {
            // Anyone can cause a replacement by hiding an input, so jurors must not earn more from it than the round's fee.
            _pay(jobId, round_.challenger, juryFee / 2);
            _pay(jobId, address(0), juryFee / 2);
        } else {
            _payBackers(round_.voteId, juryFee);
        }
        if (pending) {
            if (!decided) _review(jobId, Review.Undecided);
            round_.stage = Stage.Appealable;
        } else if (decided) {
            _finalize(jobId, job, round_.voteId);
        } else {
            round_.stage = Stage.Idle;
            emit RoundFailed(jobId, round_.number);
            // Nobody is paid for a failed round, so no further interim round may follow.
            escrow.endWork(jobId);
        }
    }

    function _canRetry(Round storage round_, Job memory job) private view returns (bool) {
        uint8 attempts = round_.closing && round_.appealEnd == 0 ? CLOSING_ATTEMPTS : JURY_ATTEMPTS;
        return round_.attempt < attempts && block.timestamp + 3 * _window(job, round_.attempt + 1) <= job.expiry;
    }

    /// @dev Jurors never accepted the job's voting window, so repeated votes allow twice as long.
    function _window(Job memory job, uint8 attempt) private pure returns (uint32) {
        return attempt > 1 ? 2 * job.window : job.window;
    }

    /// @dev Records the jury's answer to an appeal, and slashes the committee's backers if their result was false.
    function _review(uint256 jobId, Review review) private {
        Round storage round_ = _rounds[jobId];
        emit AppealDecided(jobId, round_.number, round_.voteId, review);
        // An undecided appeal does not undo an earlier one that upheld the result.
        if (review > round_.review) round_.review = review;
        if (review >= Review.Replaced) (round_.appealEnd, round_.escalated) = (0, true);
        if (review != Review.Faulted) return;
        (address[] memory backers,) = voting.backers(round_.committeeVoteId, 0);
        uint256 slashed = 0;
        for (uint256 i = 0; i < backers.length; ++i) {
            slashed += committees.slash(jobId, backers[i]);
        }
        // The backers may be the challenger, so most of their stake is burned.
        uint256 reward = Math.min(slashed / 2, 2 * uint256(round_.juryFee));
        _pay(jobId, round_.challenger, reward);
        _pay(jobId, address(0), slashed - reward);
    }

    /// @dev Makes a result final: publishes its rewards, applies its penalties, and pays the voters.
    function _finalize(uint256 jobId, Job memory job, uint64 voteId) private {
        (Round storage round_, Result memory result) = (_rounds[jobId], voting.result(voteId));
        (round_.stage, round_.appealEnd) = (Stage.Idle, 0);
        // The work does not go on under a committee that the jury had to replace. A closing round pays for it.
        bool endsWork = result.last || voteId != round_.committeeVoteId;
        bool repeats = round_.closing && _registry(job).hasLateInputs(jobId) && block.timestamp < job.expiry;
        result.last = round_.closing && !repeats;
        if (round_.review == Review.Undecided) delete result.penalties;
        emit RoundSettled(jobId, round_.number, voteId, result, round_.review);
        escrow.publish(jobId, result.root, result.total);
        _registry(job).applyResult(jobId, result, round_.closing);
        _payRound(jobId, voteId, _roundFee(jobId, job, result.last));
        if (result.last) _end(jobId, State.Settled);
        else if (repeats) _openRound(jobId, job);
        else if (endsWork) escrow.endWork(jobId);
    }

    /// @dev Interim rounds share the first half of the fee. A closing round that another follows takes half of the rest.
    function _roundFee(uint256 jobId, Job memory job, bool last) private view returns (uint96) {
        if (!_rounds[jobId].closing) return uint96(job.validatorFee / (2 * _interimRounds(job)));
        uint96 rest = job.validatorFee - escrow.ledger(jobId).feeSpent;
        return last ? rest : rest / 2;
    }

    /// @dev The number of rounds while a job runs: as many as half of the fee can pay for, and as fit into the
    /// duration.
    function _interimRounds(Job memory job) private view returns (uint256) {
        if (job.kind != Kind.Training) return 0;
        Limits memory limits = escrow.limits();
        uint256 affordable = job.validatorFee / 2 / limits.minValidatorFee;
        uint256 fitting = Math.max(job.duration / limits.roundSeconds, 1) - 1;
        return Math.min(MAX_INTERIM_ROUNDS, Math.min(affordable, fitting));
    }

    function _registry(Job memory job) private view returns (IRegistry) {
        return job.kind == Kind.Campaign ? submissions : training;
    }

    function _payRound(uint256 jobId, uint64 voteId, uint96 fee) private {
        Round storage round_ = _rounds[jobId];
        escrow.spendFee(jobId, fee);
        bool blocked = round_.review == Review.None && round_.committeeVoteId != 0 && round_.committeeVoteId != voteId;
        if (round_.review == Review.Faulted) _pay(jobId, round_.challenger, fee);
        else if (blocked) _payAfterFallback(jobId, fee);
        else _payBackers(voteId, fee);
    }

    /// @dev Ends a job without work, paying the committee for the time that its stake was allocated.
    function _endUnused(uint256 jobId, Job memory job) private {
        uint256 elapsed = job.state == State.Active ? Math.min(block.timestamp - job.startedAt, job.duration) : 0;
        address[] memory members = committees.members(jobId);
        uint256[] memory weights = new uint256[](members.length);
        for (uint256 i = 0; i < members.length; ++i) {
            weights[i] = committees.weightOf(jobId, members[i]);
        }
        uint96 fee = uint96(job.validatorFee * elapsed / job.duration / 2);
        escrow.spendFee(jobId, fee);
        _pay(jobId, address(0), fee - _split(jobId, members, weights, committees.committee(jobId).total, fee));
        _end(jobId, State.Refunded);
    }

    /// @dev Ends a job without a last result. The fee is burned, so that neither side gains it by blocking.
    function _abandon(uint256 jobId, Job memory job) private {
        Round storage round_ = _rounds[jobId];
        if (round_.stage != Stage.Idle) emit RoundFailed(jobId, round_.number);
        uint256 juryFee = round_.juryFee;
        (round_.stage, round_.appealEnd, round_.juryFee) = (Stage.Idle, 0, 0);
        _pay(jobId, round_.challenger, juryFee);
        uint96 fee = job.validatorFee - escrow.ledger(jobId).feeSpent;
        escrow.spendFee(jobId, fee);
        _pay(jobId, address(0), fee);
        _end(jobId, State.Refunded);
    }

    function _end(uint256 jobId, State state) private {
        committees.release(jobId);
        escrow.end(jobId, state);
    }

    /// @dev Pays a jury that has taken over because the committee reached no result. The jury earns the members' fees,
    /// but at most three times those of the smallest group that can block the committee. That group has under a third
    /// of the jury, so it never gains by blocking.
    function _payAfterFallback(uint256 jobId, uint256 amount) private {
        Committee memory committee = committees.committee(jobId);
        uint256 blocking = committee.accepted - committee.quorum + 1;
        uint256 juryFee = amount * Math.min(committee.accepted, 3 * blocking) / committee.total;
        _payBackers(_rounds[jobId].voteId, juryFee);
        _pay(jobId, address(0), amount - juryFee);
    }

    /// @dev Called at most once for each vote with an amount above zero.
    function _payBackers(uint64 voteId, uint256 amount) private {
        _payPage(voteId, Payout(uint96(amount), uint96(amount), 0));
    }

    /// @dev The last page burns the shares of everyone else, so that nobody gains by excluding a voter.
    function _payPage(uint64 voteId, Payout memory payout) private {
        if (payout.rest == 0) return;
        Vote memory vote = voting.vote(voteId);
        (address[] memory accounts, uint256[] memory weights) = voting.backers(voteId, payout.page);
        payout.rest -= _split(vote.jobId, accounts, weights, vote.total, payout.amount);
        if (accounts.length < voting.PAGE()) return _pay(vote.jobId, address(0), payout.rest);
        payout.page += 1;
        _payouts[voteId] = payout;
        emit PayoutSuspended(vote.jobId, voteId);
    }

    function _split(uint256 jobId, address[] memory accounts, uint256[] memory weights, uint256 total, uint96 amount)
        private
        returns (uint96 paid)
    {
        for (uint256 i = 0; i < accounts.length; ++i) {
            uint96 share = uint96(amount * weights[i] / total);
            paid += share;
            _pay(jobId, accounts[i], share);
        }
    }

    function _pay(uint256 jobId, address account, uint256 amount) private {
        if (amount == 0) return;
        emit FeePaid(jobId, account, amount);
        escrow.credit(account, amount);
    }
}
