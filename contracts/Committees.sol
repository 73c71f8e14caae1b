// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {SafeCast} from "@openzeppelin/contracts/utils/math/SafeCast.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {IBeacon} from "./interfaces/IBeacon.sol";
import {Job, JobEscrow, State} from "./JobEscrow.sol";
import {Role, StakeManager} from "./StakeManager.sol";

/// @notice The state of the latest draw of a job's committee. The counts are in tickets, which are equal votes.
/// @param draw The number of the draw, from one.
/// @param deadline The time until which drawn validators may accept. Like `total`, it is zero while the seed is
/// awaited.
/// @param snapshot The time at which the validators' weights are read.
struct Committee {
    uint8 draw;
    uint40 snapshot;
    uint40 deadline;
    uint8 total;
    uint8 quorum;
    uint8 accepted;
    uint8 declined;
}

/// @notice A validator's place on a job's committee. It is unrelated to the seats of trainers.
/// @param weight The number of tickets that the validator has drawn.
/// @param allocation The wei of its stake that are locked for the job.
struct Seat {
    uint8 weight;
    uint96 allocation;
    bool accepted;
    bool declined;
}

/// @title The random choice of each job's committee of validators
/// @notice A committee has 18 tickets, which are drawn among the validators in proportion to their stake. A drawn
/// validator accepts by locking stake for the job, which it loses if it votes for a false result. The job starts once
/// the holders of 12 tickets, a quorum, have accepted.
contract Committees is Controlled {
    uint8 public constant TICKETS = 18;
    uint8 public constant QUORUM = 12;
    /// @notice How often a committee is drawn before the job fails. Each further draw would make it cheaper for a
    /// sponsor to wait for a committee that it controls.
    uint8 public constant DRAWS = 2;
    uint256 private constant SIGNATURE_BYTES = 65;
    uint256 private constant MAX_REASON_BYTES = 256;

    StakeManager public immutable stakes;
    JobEscrow public immutable escrow;
    IBeacon public immutable beacon;
    /// @notice The stake that a quorum of the committee locks together, as a percentage of the job's reward.
    uint256 public immutable collateralPercent;

    mapping(uint256 => Committee) private _committees;
    mapping(uint256 => uint256) private _seedRequests;
    // Written through the reference that `_seatOf` returns.
    // slither-disable-next-line uninitialized-state
    mapping(uint256 jobId => mapping(uint8 draw => mapping(address => Seat))) private _seats;
    mapping(uint256 => address[]) private _members;

    event DrawRequested(uint256 indexed jobId, uint8 draw, uint40 snapshot, uint256 seedRequest);
    /// @param holders The validator of each ticket.
    event CommitteeDrawn(uint256 indexed jobId, Committee committee, address[] holders);
    event Accepted(uint256 indexed jobId, address indexed validator, uint8 draw, uint96 weight, uint96 allocation);
    event Declined(uint256 indexed jobId, address indexed validator, uint8 draw, string reason);

    error AcceptanceClosed(uint256 jobId, uint8 draw);
    error NotDrawn(uint256 jobId, address validator);
    error AlreadyResponded(uint256 jobId, address validator);
    error NotMember(uint256 jobId, address validator);
    error UnorderedSigners(uint256 jobId, address validator);
    error NoQuorum(uint256 jobId, uint256 weight, uint256 quorum);

    constructor(StakeManager stakes_, JobEscrow escrow_, IBeacon beacon_, uint256 collateralPercent_, address deployer)
        Controlled(deployer)
    {
        Bounds.check("collateralPercent", collateralPercent_, 1, 1000);
        (stakes, escrow, beacon, collateralPercent) = (stakes_, escrow_, beacon_, collateralPercent_);
    }

    /// @notice Accept a place on a job's committee, which locks `requiredStake` of the caller's stake. The job starts
    /// once a quorum has accepted.
    function accept(uint256 jobId, uint8 draw) external {
        Job memory job = escrow.job(jobId);
        Seat storage seat_ = _unanswered(jobId, draw, job);
        Committee storage committee_ = _committees[jobId];
        seat_.allocation = requiredStake(jobId, msg.sender);
        seat_.accepted = true;
        committee_.accepted += seat_.weight;
        _members[jobId].push(msg.sender);
        emit Accepted(jobId, msg.sender, draw, seat_.weight, seat_.allocation);
        stakes.allocate(Role.Validator, msg.sender, jobId, seat_.allocation);
        if (job.state == State.Forming && committee_.accepted >= committee_.quorum) escrow.start(jobId);
    }

    /// @notice Decline a place on a job's committee at no cost, with a reason for the sponsor.
    function decline(uint256 jobId, uint8 draw, string calldata reason) external {
        Bounds.check("reason length", bytes(reason).length, 0, MAX_REASON_BYTES);
        Seat storage seat_ = _unanswered(jobId, draw, escrow.job(jobId));
        seat_.declined = true;
        _committees[jobId].declined += seat_.weight;
        emit Declined(jobId, msg.sender, draw, reason);
    }

    /// @notice Take the next step of forming a committee: request a random seed, or draw the tickets once the seed has
    /// arrived. The caller has checked `isDue`.
    /// @return viable False if the last draw has failed, so that the job gets no committee.
    function advance(uint256 jobId) external onlyController returns (bool viable) {
        Committee storage committee_ = _committees[jobId];
        if (_awaitsSeed(committee_)) {
            _seat(jobId, keccak256(abi.encode(beacon.seed(_seedRequests[jobId]), jobId)));
            return true;
        }
        if (committee_.draw == DRAWS) return false;
        _release(jobId);
        delete _members[jobId];
        // The current second's checkpoints can still change.
        _committees[jobId] = Committee(committee_.draw + 1, uint40(block.timestamp - 1), 0, 0, 0, 0, 0);
        _seedRequests[jobId] = beacon.request();
        emit DrawRequested(jobId, committee_.draw, committee_.snapshot, _seedRequests[jobId]);
        return true;
    }

    /// @notice Take the stake that a committee member has locked for a job, and transfer it to the escrow.
    function slash(uint256 jobId, address validator) external onlyController returns (uint96 amount) {
        Seat storage seat_ = _seatOf(jobId, validator);
        (amount, seat_.allocation) = (seat_.allocation, 0);
        stakes.slash(Role.Validator, validator, jobId, amount, address(escrow));
    }

    /// @notice Unlock the stake that all members of a job's committee have locked for it.
    function release(uint256 jobId) external onlyController {
        _release(jobId);
    }

    /// @notice Whether `advance` has anything to do for a job whose committee is still forming.
    function isDue(uint256 jobId) external view returns (bool) {
        Committee storage committee_ = _committees[jobId];
        // A request never times out, or whoever delays a seed could choose between two draws.
        if (_awaitsSeed(committee_)) return beacon.seed(_seedRequests[jobId]) != 0;
        bool attainable = committee_.total - committee_.declined >= committee_.quorum;
        if (attainable && block.timestamp < committee_.deadline) return false;
        return stakes.totalWeightAt(uint40(block.timestamp - 1)) != 0;
    }

    /// @notice The wei of stake that a validator locks by accepting its tickets in a job's current draw.
    function requiredStake(uint256 jobId, address validator) public view returns (uint96) {
        uint256 weight = _seatOf(jobId, validator).weight;
        if (weight == 0) return 0;
        uint256 collateral = escrow.job(jobId).reward * collateralPercent;
        return SafeCast.toUint96(Math.ceilDiv(collateral * weight, 100 * uint256(_committees[jobId].quorum)));
    }

    /// @notice The number of votes that a validator has on a job's committee. It is zero unless the validator has
    /// accepted.
    function weightOf(uint256 jobId, address validator) external view returns (uint96) {
        Seat storage seat_ = _seatOf(jobId, validator);
        return seat_.accepted ? seat_.weight : 0;
    }

    /// @notice Revert unless members of a job's committee who together hold a quorum of the tickets have signed
    /// `message`.
    /// @param signatures The signatures, concatenated in ascending order of their signers' addresses, so that none can
    /// count twice.
    function requireQuorum(uint256 jobId, bytes32 message, bytes calldata signatures) external view returns (uint16 signers) {
        if (signatures.length % SIGNATURE_BYTES != 0) revert ECDSA.ECDSAInvalidSignatureLength(signatures.length);
        signers = uint16(signatures.length / SIGNATURE_BYTES);
        Committee storage committee_ = _committees[jobId];
        mapping(address => Seat) storage seats = _seats[jobId][committee_.draw];
        uint256 weight = 0;
        address previous = address(0);
        for (uint256 i = 0; i < signers; ++i) {
            address signer = _signerOf(message, signatures, i);
            Seat storage seat_ = seats[signer];
            if (!seat_.accepted) revert NotMember(jobId, signer);
            if (signer <= previous) revert UnorderedSigners(jobId, signer);
            weight += seat_.weight;
            previous = signer;
        }
        if (weight == 0 || weight < committee_.quorum) revert NoQuorum(jobId, weight, committee_.quorum);
    }

    /// @notice The state of the latest draw of a job's committee.
    function committee(uint256 jobId) external view returns (Committee memory) {
        return _committees[jobId];
    }

    /// @notice A validator's tickets in a job's current draw, and whether it has accepted or declined them.
    function seat(uint256 jobId, address validator) external view returns (Seat memory) {
        return _seatOf(jobId, validator);
    }

    /// @notice The validators that accepted the current draw.
    function members(uint256 jobId) external view returns (address[] memory) {
        return _members[jobId];
    }

    function _seat(uint256 jobId, bytes32 seed) private {
        Committee storage committee_ = _committees[jobId];
        Job memory job = escrow.job(jobId);
        committee_.deadline = uint40(Math.min(block.timestamp + job.window, job.formBy));
        (committee_.total, committee_.quorum) = (TICKETS, QUORUM);
        address[] memory holders = stakes.draw(committee_.snapshot, TICKETS, seed);
        for (uint256 i = 0; i < TICKETS; ++i) {
            _seatOf(jobId, holders[i]).weight += 1;
        }
        emit CommitteeDrawn(jobId, committee_, holders);
    }

    function _release(uint256 jobId) private {
        address[] memory accepted = _members[jobId];
        for (uint256 i = 0; i < accepted.length; ++i) {
            Seat storage seat_ = _seatOf(jobId, accepted[i]);
            uint96 amount = seat_.allocation;
            seat_.allocation = 0;
            if (amount != 0) stakes.release(Role.Validator, accepted[i], jobId, amount);
        }
    }

    function _awaitsSeed(Committee storage committee_) private view returns (bool) {
        return committee_.draw != 0 && committee_.total == 0;
    }

    /// @dev Reads the signature in place, because every certificate pays for this twelve times.
    function _signerOf(bytes32 message, bytes calldata signatures, uint256 index) private pure returns (address) {
        bytes32 r;
        bytes32 s;
        uint8 v;
        assembly ("memory-safe") {
            let start := add(signatures.offset, mul(index, SIGNATURE_BYTES))
            r := calldataload(start)
            s := calldataload(add(start, 32))
            v := byte(0, calldataload(add(start, 64)))
        }
        return ECDSA.recover(message, v, r, s);
    }

    function _unanswered(uint256 jobId, uint8 draw, Job memory job) private view returns (Seat storage seat_) {
        Committee storage committee_ = _committees[jobId];
        if (draw != committee_.draw || block.timestamp >= committee_.deadline || job.endedAt != 0) {
            revert AcceptanceClosed(jobId, draw);
        }
        seat_ = _seatOf(jobId, msg.sender);
        if (seat_.weight == 0) revert NotDrawn(jobId, msg.sender);
        if (seat_.accepted || seat_.declined) revert AlreadyResponded(jobId, msg.sender);
    }

    function _seatOf(uint256 jobId, address validator) private view returns (Seat storage) {
        return _seats[jobId][_committees[jobId].draw][validator];
    }
}
