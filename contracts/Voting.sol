// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {Committee, Committees} from "./Committees.sol";
import {StakeManager} from "./StakeManager.sol";

/// @notice The outcome of a round: the rewards and the penalties. Voters agree only if all fields are equal.
/// @param total The sum of the rewards under `root`, in wei.
/// @param last In an interim round, whether the work ends. `RoundSettled` shows instead whether the job has ended.
/// @param penalties For training, `accusation << 160 | culprit`, where culprit zero dismisses the accusation. For a
/// campaign, a bitmap of the unavailable submissions.
/// @param evidenceCid The document that lists the rewards and their reasons. A ballot without one is an abstention.
/// @param root The Merkle root of each account's cumulative reward.
struct Result {
    bytes32 root;
    uint96 total;
    bool last;
    uint256[] penalties;
    string evidenceCid;
}

/// @notice What one validator votes for.
/// @param witness A value that only a voter who has done the computation knows. A wrong one forfeits the fee, and
/// nothing else.
/// @param fault In an appeal, whether the contested result is proven false on its own inputs.
struct Ballot {
    Result result;
    int64 witness;
    bool fault;
}

/// @notice One vote on a round's result. Its phases are report, commit and reveal. Each begins when the previous one
/// ends, and lasts at most `window` seconds. The counts are sums of weights.
/// @param snapshot The time at which a jury's weights are read; zero for a committee.
/// @param attempt Zero for the committee; counts the jury's votes since the committee's failure or the appeal.
/// @param contested The hash of the result under appeal, if any.
/// @param winner The hash of the result with a quorum, if any.
struct Vote {
    uint64 jobId;
    uint32 window;
    uint40 openedAt;
    uint40 reportEnd;
    uint40 commitEnd;
    uint40 revealEnd;
    uint40 snapshot;
    uint8 attempt;
    uint96 total;
    uint96 quorum;
    uint96 reported;
    uint96 committed;
    uint96 revealed;
    uint96 faulted;
    bytes32 contested;
    bytes32 winner;
}

/// @notice What one validator has done in one vote.
/// @param content The commitment; after the reveal, the result's hash, or zero for an abstention.
struct Voter {
    uint96 weight;
    bool reported;
    bool committed;
    bool revealed;
    int64 witness;
    bytes32 content;
}

/// @title Availability reports and commit-reveal ballots, for committees and juries alike
/// @notice Runs the votes in which validators agree on a job's result. Voters first report which inputs they hold, then
/// commit to a hash of their ballots, and only then reveal them, so that nobody can copy another's work. `Settlements`
/// opens votes and acts on their outcome. This contract holds no funds.
contract Voting is Controlled {
    /// @dev The voters that revealed one result, and their weight, in all and by witness.
    struct Support {
        address[] backers;
        uint256 weight;
        mapping(int64 witness => uint256) witnesses;
    }

    /// @notice How many voters `backers` lists at a time. A jury can have any number, but a committee fits on one page.
    uint256 public constant PAGE = 64;
    uint256 public constant MAX_REPORT_BYTES = 32_768;
    uint256 public constant MAX_PENALTIES = 64;

    StakeManager public immutable stakes;
    Committees public immutable committees;
    /// @notice Once a quorum of a committee has acted, a phase lasts for its elapsed time plus this, at most.
    uint40 public immutable graceSeconds;

    /// @notice The ID of the latest vote; IDs start at one.
    uint64 public voteCount;
    mapping(uint256 => Vote) private _votes;
    mapping(uint256 => mapping(address => Voter)) private _voters;
    mapping(uint256 voteId => mapping(bytes32 result => Support)) private _support;
    mapping(bytes32 => Result) private _results;

    event VoteOpened(uint256 indexed jobId, uint256 indexed voteId, uint32 round, Vote vote);
    event VoteRescheduled(uint256 indexed voteId, uint40 reportEnd, uint40 commitEnd, uint40 revealEnd);
    /// @param holdings Which inputs the voter holds, in the encoding of the job's kind. Empty if it could not check.
    event Reported(uint256 indexed voteId, address indexed validator, uint96 weight, bytes holdings);
    event BallotCommitted(uint256 indexed voteId, address indexed validator, bytes32 commitment);
    event BallotRevealed(uint256 indexed voteId, address indexed validator, uint96 weight, Ballot ballot);

    error NotVoter(uint256 voteId, address validator);
    error OutsidePhase(uint256 voteId, uint40 start, uint40 end);
    error AlreadyVoted(uint256 voteId, address validator);
    error BallotMismatch(uint256 voteId, address validator);

    constructor(StakeManager stakes_, Committees committees_, uint40 graceSeconds_, address deployer) Controlled(deployer) {
        (stakes, committees, graceSeconds) = (stakes_, committees_, graceSeconds_);
    }

    /// @notice Open a vote of a job's committee, or of the jury of all validators, and return its ID.
    /// @param attempt Zero for the committee; counts from one for the jury.
    /// @param roundOpenedAt Every jury of a round has the weights from before this time, so that nobody can stake for a
    /// dispute that is already known, or lapse a juror in the middle of it.
    function open(uint256 jobId, uint32 round, uint40 roundOpenedAt, uint32 window, uint8 attempt, bytes32 contested)
        external
        onlyController
        returns (uint64 voteId)
    {
        voteId = ++voteCount;
        Vote storage vote_ = _votes[voteId];
        (vote_.jobId, vote_.window, vote_.contested) = (uint64(jobId), window, contested);
        (vote_.openedAt, vote_.attempt) = (uint40(block.timestamp), attempt);
        vote_.reportEnd = vote_.openedAt + window;
        vote_.commitEnd = vote_.reportEnd + window;
        vote_.revealEnd = vote_.commitEnd + window;
        if (attempt == 0) {
            Committee memory committee = committees.committee(jobId);
            (vote_.total, vote_.quorum) = (committee.total, committee.quorum);
        } else {
            vote_.snapshot = roundOpenedAt - 1;
            vote_.total = stakes.totalWeightAt(vote_.snapshot);
            vote_.quorum = vote_.total / 2 + 1;
        }
        emit VoteOpened(jobId, voteId, round, vote_);
    }

    /// @notice In a vote's first phase, report which inputs the caller holds and will serve. The chain only orders and
    /// timestamps reports.
    function report(uint256 voteId, bytes calldata holdings) external {
        Vote storage vote_ = _votes[voteId];
        Voter storage voter_ = _enter(voteId, vote_.openedAt, vote_.reportEnd);
        if (voter_.reported) revert AlreadyVoted(voteId, msg.sender);
        Bounds.check("report length", holdings.length, 0, MAX_REPORT_BYTES);
        voter_.reported = true;
        vote_.reported += voter_.weight;
        emit Reported(voteId, msg.sender, voter_.weight, holdings);
        uint40 end = _phaseEnd(vote_, vote_.openedAt, vote_.reported == _eligible(vote_), vote_.reported);
        if (end < vote_.reportEnd) _reschedule(voteId, end, end + vote_.window, end + 2 * vote_.window);
    }

    /// @notice In a vote's second phase, commit to a ballot by its hash from `commitmentOf`.
    function commit(uint256 voteId, bytes32 commitment) external {
        Vote storage vote_ = _votes[voteId];
        Voter storage voter_ = _enter(voteId, vote_.reportEnd, vote_.commitEnd);
        if (voter_.committed) revert AlreadyVoted(voteId, msg.sender);
        (voter_.committed, voter_.content) = (true, commitment);
        vote_.committed += voter_.weight;
        emit BallotCommitted(voteId, msg.sender, commitment);
        uint40 end = _phaseEnd(vote_, vote_.reportEnd, vote_.committed == _eligible(vote_), vote_.committed);
        if (end < vote_.commitEnd) _reschedule(voteId, vote_.reportEnd, end, end + vote_.window);
    }

    /// @notice In a vote's third phase, reveal the ballot to which the caller has committed, which counts it.
    function reveal(uint256 voteId, Ballot calldata ballot, bytes32 salt) external {
        Vote storage vote_ = _votes[voteId];
        Voter storage voter_ = _enter(voteId, vote_.commitEnd, vote_.revealEnd);
        if (voter_.revealed) revert AlreadyVoted(voteId, msg.sender);
        if (commitmentOf(voteId, msg.sender, ballot, salt) != voter_.content) revert BallotMismatch(voteId, msg.sender);
        bytes32 hash = bytes(ballot.result.evidenceCid).length == 0 ? bytes32(0) : _back(voteId, ballot);
        (voter_.revealed, voter_.witness, voter_.content) = (true, ballot.witness, hash);
        vote_.revealed += voter_.weight;
        if (ballot.fault && hash != vote_.contested) vote_.faulted += voter_.weight;
        emit BallotRevealed(voteId, msg.sender, voter_.weight, ballot);
        uint40 end = _phaseEnd(vote_, vote_.commitEnd, vote_.revealed == vote_.committed, _support[voteId][hash].weight);
        if (end < vote_.revealEnd) _reschedule(voteId, vote_.reportEnd, vote_.commitEnd, end);
    }

    /// @notice The hash by which a validator commits to a ballot. It names the voter, so that a copied commitment
    /// cannot be revealed.
    /// @dev Compute it locally: calling this before the reveal would disclose the ballot to the RPC provider.
    function commitmentOf(uint256 voteId, address validator, Ballot calldata ballot, bytes32 salt)
        public
        view
        returns (bytes32)
    {
        return keccak256(abi.encode(block.chainid, address(this), voteId, validator, ballot, salt));
    }

    /// @notice A validator's weight in a vote: its tickets on the committee, or its matured stake in a jury.
    function weightOf(uint256 voteId, address validator) public view returns (uint96) {
        Vote storage vote_ = _votes[voteId];
        if (vote_.snapshot == 0) return committees.weightOf(vote_.jobId, validator);
        return stakes.weightAt(validator, vote_.snapshot);
    }

    /// @notice Whether a vote's last phase has ended.
    function isOver(uint256 voteId) external view returns (bool) {
        return block.timestamp >= _votes[voteId].revealEnd;
    }

    /// @notice One page of the validators that have voted for a vote's winning result. The last page is the first that
    /// is not full.
    /// @return accounts The validators, in the order of their reveals.
    /// @return weights Their weights for the fee: zero for one whose witness a quorum contradicts.
    function backers(uint256 voteId, uint256 page) external view returns (address[] memory accounts, uint256[] memory weights) {
        Support storage support = _support[voteId][_votes[voteId].winner];
        accounts = new address[](Math.min(PAGE, support.backers.length - page * PAGE));
        weights = new uint256[](accounts.length);
        for (uint256 i = 0; i < accounts.length; ++i) {
            accounts[i] = support.backers[page * PAGE + i];
            Voter storage voter_ = _voters[voteId][accounts[i]];
            uint256 disagreeing = support.weight - support.witnesses[voter_.witness];
            if (disagreeing < _votes[voteId].quorum) weights[i] = voter_.weight;
        }
    }

    /// @notice The schedule and the counts of a vote.
    function vote(uint256 voteId) external view returns (Vote memory) {
        return _votes[voteId];
    }

    /// @notice What a validator has done in a vote.
    function voter(uint256 voteId, address validator) external view returns (Voter memory) {
        return _voters[voteId][validator];
    }

    /// @notice The winning result of a vote; empty if there is none.
    function result(uint256 voteId) external view returns (Result memory) {
        return _results[_votes[voteId].winner];
    }

    function _enter(uint256 voteId, uint40 start, uint40 end) private returns (Voter storage voter_) {
        if (block.timestamp < start || block.timestamp >= end) revert OutsidePhase(voteId, start, end);
        voter_ = _voters[voteId][msg.sender];
        if (voter_.weight == 0) voter_.weight = weightOf(voteId, msg.sender);
        if (voter_.weight == 0) revert NotVoter(voteId, msg.sender);
    }

    /// @dev The first backer stores the result, so that a reveal's gas does not jump when it completes the quorum.
    function _back(uint256 voteId, Ballot calldata ballot) private returns (bytes32 hash) {
        Result calldata result_ = ballot.result;
        Bounds.checkCid(result_.evidenceCid);
        Bounds.check("penalties", result_.penalties.length, 0, MAX_PENALTIES);
        hash = keccak256(abi.encode(result_));
        if (bytes(_results[hash].evidenceCid).length == 0) _results[hash] = result_;
        (Support storage support, uint96 weight) = (_support[voteId][hash], _voters[voteId][msg.sender].weight);
        support.backers.push(msg.sender);
        support.weight += weight;
        support.witnesses[ballot.witness] += weight;
        if (support.weight >= _votes[voteId].quorum) _votes[voteId].winner = hash;
    }

    function _reschedule(uint256 voteId, uint40 reportEnd, uint40 commitEnd, uint40 revealEnd) private {
        Vote storage vote_ = _votes[voteId];
        (vote_.reportEnd, vote_.commitEnd, vote_.revealEnd) = (reportEnd, commitEnd, revealEnd);
        emit VoteRescheduled(voteId, reportEnd, commitEnd, revealEnd);
    }

    /// @dev An upper bound on the end of a phase that began at `start`, in which the weight `acted` has acted.
    /// A quorum that has acted may consist mostly of attackers, so it never hurries a jury, which nobody can overrule.
    function _phaseEnd(Vote storage vote_, uint40 start, bool complete, uint256 acted) private view returns (uint40) {
        if (complete) return uint40(block.timestamp);
        if (vote_.attempt != 0 || acted < vote_.quorum) return type(uint40).max;
        return 2 * uint40(block.timestamp) - start + graceSeconds;
    }

    function _eligible(Vote storage vote_) private view returns (uint96) {
        return vote_.snapshot == 0 ? committees.committee(vote_.jobId).accepted : vote_.total;
    }
}
