// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {ERC20Burnable} from "@openzeppelin/contracts/token/ERC20/extensions/ERC20Burnable.sol";
import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {SignatureChecker} from "@openzeppelin/contracts/utils/cryptography/SignatureChecker.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Bounds} from "./base/Bounds.sol";
import {Job, JobEscrow, Ledger} from "./JobEscrow.sol";
import {Trainer, TrainingRegistry} from "./TrainingRegistry.sol";

/// @param epoch The number of takeovers and rollbacks. Views of earlier epochs are void.
/// @param number Zero for an anchored view; increases from there.
/// @param membersHash The hash of the ascending addresses, 32 bytes each; zero until a view is anchored.
struct View {
    uint64 epoch;
    uint64 number;
    bytes32 membersHash;
}

/// @param proposer The member that paid the bond, and that founds the next epoch.
/// @param weight The members' weight when it was proposed.
struct Takeover {
    address proposer;
    uint40 effectiveAt;
    uint256 weight;
    bytes32 membersHash;
}

/// @title Which trainers may extend a job's log
/// @notice A swarm changes its views off chain while it has a quorum. This contract anchors its first view, and lets
/// survivors take over after the quorum is lost. It holds only the bonds of pending takeovers.
/// @dev `current` is always the member list of the recorded view. `signatures` has one EIP-712 signature per signing
/// member, in the same order, and empty entries for the others.
contract ViewArbiter is EIP712 {
    using SafeERC20 for ERC20Burnable;

    /// @dev The job's rollbacks and cumulative rewards when its latest view was anchored.
    struct Anchor {
        uint64 rollbacks;
        uint96 rewards;
    }

    /// @dev How many anchored views included a trainer, and the job's rollbacks at the latest of them.
    struct Anchorings {
        uint64 count;
        uint64 rollbacks;
    }

    uint256 public constant MAX_MEMBERS = 256;

    bytes32 private constant VIEW_TYPEHASH =
        keccak256("View(uint256 jobId,uint64 epoch,uint64 number,address[] members)");
    bytes32 private constant TAKEOVER_TYPEHASH =
        keccak256("Takeover(uint256 jobId,uint64 epoch,uint64 number,uint256 cancelled,address[] members)");
    bytes32 private constant OBJECTION_TYPEHASH =
        keccak256("Objection(uint256 jobId,uint64 epoch,uint64 number,uint256 cancelled,bytes32 membersHash)");
    bytes32 private constant PARDON_TYPEHASH =
        keccak256("Pardon(uint256 jobId,uint64 epoch,uint64 number,uint256 cancelled,bytes32 membersHash)");

    ERC20Burnable public immutable token;
    JobEscrow public immutable escrow;
    TrainingRegistry public immutable training;
    /// @notice The deposit for a takeover, in wei.
    uint256 public immutable bond;
    /// @notice The time to object. Members hold a lease of half of it, which must exceed finality and clock skew.
    uint40 public immutable takeoverSeconds;

    /// @notice The number of canceled takeovers. Statements include it, so that they cannot be replayed.
    mapping(uint256 jobId => uint256) public cancelled;
    mapping(uint256 => View) private _views;
    mapping(uint256 => Takeover) private _takeovers;
    mapping(uint256 => Anchor) private _anchors;
    mapping(uint256 => mapping(address => Anchorings)) private _anchorings;

    event ViewRecorded(uint256 indexed jobId, uint64 indexed epoch, uint64 indexed number, address[] members);
    event TakeoverProposed(
        uint256 indexed jobId,
        uint64 indexed epoch,
        uint64 number,
        address indexed proposer,
        address[] members,
        uint40 effectiveAt
    );
    /// @notice A takeover with more weight replaced that of `proposer`, whose bond was refunded.
    event TakeoverReplaced(uint256 indexed jobId, address indexed proposer);
    /// @param pardoned Whether the bond was refunded instead of burned.
    event TakeoverCancelled(uint256 indexed jobId, address indexed proposer, bool pardoned);
    event TakeoverCompleted(uint256 indexed jobId, uint64 indexed epoch, uint64 number, bytes32 membersHash);

    error AlreadyAnchored(uint256 jobId);
    error AnchorTooEarly(uint256 jobId, uint256 allowedAt);
    error UnsortedMembers(address member);
    error WrongMembers(uint256 jobId, bytes32 given, bytes32 recorded);
    error WrongSignatureCount(uint256 signatures, uint256 members);
    error BadSignature(address member);
    error NoMajority(uint256 signedWeight, uint256 totalWeight);
    /// @notice Unclaimed rewards could overturn the majority. Anyone may claim them for their owners.
    error UnclaimedRewards(uint256 jobId);
    error ProposerNotMember(address proposer);
    /// @notice A takeover needs more weight than the pending one, or than zero if there is none.
    error InsufficientWeight(uint256 weight, uint256 pendingWeight);
    error TakeoverPending(uint256 jobId, uint40 effectiveAt);
    error NoTakeover(uint256 jobId);

    constructor(
        ERC20Burnable token_,
        JobEscrow escrow_,
        TrainingRegistry training_,
        uint256 bond_,
        uint40 takeoverSeconds_
    ) EIP712("Hydra views", "1") {
        (token, escrow, training) = (token_, escrow_, training_);
        (bond, takeoverSeconds) = (bond_, takeoverSeconds_);
    }

    /// @notice Anchor the first view of a job, or the first after a rollback. All members sign `View` with number zero.
    function anchorView(uint256 jobId, address[] calldata members, bytes[] calldata signatures) external {
        View memory next = _enter(jobId);
        if (next.membersHash != 0) revert AlreadyAnchored(jobId);
        next.membersHash = _checkMembers(jobId, members, training.terms(jobId).minTrainers);
        uint256 allowedAt = anchorTime(jobId, members);
        if (block.timestamp < allowedAt) revert AnchorTooEarly(jobId, allowedAt);
        _verify(members, signatures, keccak256(abi.encode(VIEW_TYPEHASH, jobId, next)), true);
        uint64 rollbacks = uint64(training.rollbacks(jobId));
        for (uint256 i = 0; i < members.length; ++i) {
            Anchorings storage entry = _anchorings[jobId][members[i]];
            (entry.count, entry.rollbacks) = (entry.count + 1, rollbacks);
        }
        _anchors[jobId] = Anchor(rollbacks, escrow.ledger(jobId).total);
        _views[jobId] = next;
        emit ViewRecorded(jobId, next.epoch, 0, members);
        escrow.recordWork(jobId);
    }

    /// @notice Record a later view, for which a weighted majority of the recorded one signs `View`.
    /// @dev Reverts during a takeover: the signatures may predate the loss of quorum, so they are no objection.
    function recordView(
        uint256 jobId,
        uint64 number,
        address[] calldata members,
        address[] calldata current,
        bytes[] calldata signatures
    ) external {
        View memory next = _enter(jobId);
        if (_takeovers[jobId].effectiveAt != 0) revert TakeoverPending(jobId, _takeovers[jobId].effectiveAt);
        // The upper bound leaves room for takeovers, each of which increments the number.
        Bounds.check("number", number, next.number + 1, type(uint64).max / 2);
        (next.number, next.membersHash) = (number, _checkMembers(jobId, members, 1));
        bytes32 statement = keccak256(abi.encode(VIEW_TYPEHASH, jobId, next));
        if (!_requireMajority(jobId, current, signatures, statement)) revert UnclaimedRewards(jobId);
        _views[jobId] = next;
        emit ViewRecorded(jobId, next.epoch, number, members);
    }

    /// @notice Propose that some members continue alone, all of whom sign `Takeover`. The caller is one of them, and
    /// needs an allowance of the bond.
    /// @param indices Their ascending positions in `current`.
    function proposeTakeover(
        uint256 jobId,
        address[] calldata current,
        uint16[] calldata indices,
        bytes[] calldata signatures
    ) external {
        View memory recorded = _enter(jobId);
        _requireCurrent(jobId, current);
        address[] memory members = _select(current, indices);
        Takeover memory next = Takeover(msg.sender, uint40(block.timestamp) + takeoverSeconds, 0, 0);
        (next.membersHash, next.weight) = (_checkMembers(jobId, members, 1), weightOf(jobId, members));
        _verify(members, signatures, _statement(TAKEOVER_TYPEHASH, jobId, next.membersHash), true);
        emit TakeoverProposed(jobId, recorded.epoch, recorded.number, msg.sender, members, next.effectiveAt);
        _replace(jobId, next);
    }

    /// @notice Cancel the pending takeover. A weighted majority of the recorded view signs either `Objection`, which
    /// burns the bond, or `Pardon`, which refunds it because the quorum had indeed been lost.
    function cancelTakeover(uint256 jobId, bool pardon, address[] calldata current, bytes[] calldata signatures)
        external
    {
        _enter(jobId);
        bytes32 hash = _takeovers[jobId].membersHash;
        if (hash == 0) revert NoTakeover(jobId);
        bytes32 statement = _statement(pardon ? PARDON_TYPEHASH : OBJECTION_TYPEHASH, jobId, hash);
        bool certain = _requireMajority(jobId, current, signatures, statement);
        _cancel(jobId, pardon || !certain);
    }

    /// @notice Refund the bond of a takeover that is due or void. Anyone may call this, also after the job has ended.
    function completeTakeover(uint256 jobId) external {
        uint40 effectiveAt = _takeovers[jobId].effectiveAt;
        if (effectiveAt == 0) revert NoTakeover(jobId);
        _resolve(jobId);
        if (_takeovers[jobId].effectiveAt != 0) revert TakeoverPending(jobId, effectiveAt);
    }

    /// @notice The recorded view, taking rollbacks and a due takeover into account.
    function newestView(uint256 jobId) public view returns (View memory) {
        (View memory recorded, Takeover storage pending) = (_views[jobId], _takeovers[jobId]);
        uint64 rollbacks = uint64(training.rollbacks(jobId)) - _anchors[jobId].rollbacks;
        if (rollbacks != 0) return View(recorded.epoch + rollbacks, 0, 0);
        if (pending.effectiveAt == 0 || block.timestamp < pending.effectiveAt || _isVoid(jobId)) return recorded;
        return View(recorded.epoch + 1, recorded.number + 1, pending.membersHash);
    }

    /// @notice The pending takeover; all zero if there is none.
    function takeover(uint256 jobId) external view returns (Takeover memory) {
        return _takeovers[jobId];
    }

    /// @notice The members' claimed rewards in wei, plus one for each that is in the anchored view. Trainers that have
    /// left or are banned have no weight.
    function weightOf(uint256 jobId, address[] memory members) public view returns (uint256 weight) {
        for (uint256 i = 0; i < members.length; ++i) {
            weight += _weight(jobId, members[i]);
        }
    }

    /// @notice When `members` may anchor a view after a rollback.
    /// @dev If the voided view earned anything, the majority of verified work goes first. Otherwise those who have
    /// anchored least often do, so that stalling a job again needs new stake.
    function anchorTime(uint256 jobId, address[] calldata members) public view returns (uint256) {
        uint256 rewards = escrow.ledger(jobId).total;
        bool earned = rewards > _anchors[jobId].rewards;
        if (earned && 2 * weightOf(jobId, members) > rewards) return 0;
        uint256 turns = 0;
        for (uint256 i = 0; i < members.length; ++i) {
            turns = Math.max(turns, _anchorings[jobId][members[i]].count);
        }
        return training.rolledBackAt(jobId) + (earned ? turns + 1 : turns) * takeoverSeconds;
    }

    function _enter(uint256 jobId) private returns (View memory) {
        training.requireRunning(jobId);
        _resolve(jobId);
        return newestView(jobId);
    }

    function _resolve(uint256 jobId) private {
        Takeover memory pending = _takeovers[jobId];
        if (pending.effectiveAt == 0) return;
        if (_isVoid(jobId)) return _cancel(jobId, true);
        if (block.timestamp < pending.effectiveAt) return;
        View memory next = newestView(jobId);
        _views[jobId] = next;
        delete _takeovers[jobId];
        emit TakeoverCompleted(jobId, next.epoch, next.number, next.membersHash);
        token.safeTransfer(pending.proposer, bond);
    }

    function _replace(uint256 jobId, Takeover memory next) private {
        Takeover memory earlier = _takeovers[jobId];
        if (next.weight <= earlier.weight) revert InsufficientWeight(next.weight, earlier.weight);
        _takeovers[jobId] = next;
        token.safeTransferFrom(msg.sender, address(this), bond);
        if (earlier.weight == 0) return;
        emit TakeoverReplaced(jobId, earlier.proposer);
        token.safeTransfer(earlier.proposer, bond);
    }

    /// @dev A forfeited bond is burned, so that nobody profits from objecting.
    function _cancel(uint256 jobId, bool pardoned) private {
        address proposer = _takeovers[jobId].proposer;
        cancelled[jobId] += 1;
        delete _takeovers[jobId];
        emit TakeoverCancelled(jobId, proposer, pardoned);
        if (pardoned) token.safeTransfer(proposer, bond);
        else token.burn(bond);
    }

    /// @dev Whether nothing is left to take over, because of a rollback or the end of work.
    function _isVoid(uint256 jobId) private view returns (bool) {
        Job memory job = escrow.job(jobId);
        return training.rollbacks(jobId) != _anchors[jobId].rollbacks || job.endedAt != 0 || block.timestamp >= job.workEnd;
    }

    function _weight(uint256 jobId, address member) private view returns (uint256) {
        (Trainer memory trainer, Anchorings memory entry) = (training.trainer(jobId, member), _anchorings[jobId][member]);
        if (trainer.banned || trainer.leftAt != 0) return 0;
        bool anchored = entry.count != 0 && entry.rollbacks == _anchors[jobId].rollbacks;
        return escrow.claimed(jobId, member) + (anchored ? 1 : 0);
    }

    function _checkMembers(uint256 jobId, address[] memory members, uint256 minimum) private view returns (bytes32) {
        Bounds.check("members", members.length, minimum, MAX_MEMBERS);
        for (uint256 i = 0; i < members.length; ++i) {
            if (i != 0 && members[i] <= members[i - 1]) revert UnsortedMembers(members[i]);
            training.requireTrainer(jobId, members[i]);
        }
        return keccak256(abi.encodePacked(members));
    }

    /// @dev The caller must be selected, or anyone could found the epoch by copying a pending transaction.
    function _select(address[] calldata current, uint16[] calldata indices) private view returns (address[] memory members) {
        members = new address[](indices.length);
        bool included = false;
        for (uint256 i = 0; i < indices.length; ++i) {
            Bounds.check("index", indices[i], 0, current.length - 1);
            members[i] = current[indices[i]];
            included = included || members[i] == msg.sender;
        }
        if (!included) revert ProposerNotMember(msg.sender);
    }

    function _statement(bytes32 typehash, uint256 jobId, bytes32 membersHash) private view returns (bytes32) {
        View storage recorded = _views[jobId];
        return keccak256(abi.encode(typehash, jobId, recorded.epoch, recorded.number, cancelled[jobId], membersHash));
    }

    function _requireCurrent(uint256 jobId, address[] calldata current) private view {
        (bytes32 given, bytes32 recorded) = (keccak256(abi.encodePacked(current)), newestView(jobId).membersHash);
        if (given != recorded) revert WrongMembers(jobId, given, recorded);
    }

    /// @return certain Whether it holds whoever owns the unclaimed rewards, so that claiming first gains nothing.
    function _requireMajority(uint256 jobId, address[] calldata current, bytes[] calldata signatures, bytes32 statement)
        private
        view
        returns (bool certain)
    {
        _requireCurrent(jobId, current);
        _verify(current, signatures, statement, false);
        (uint256 signed, uint256 total) = (0, 0);
        for (uint256 i = 0; i < current.length; ++i) {
            uint256 weight = _weight(jobId, current[i]);
            total += weight;
            if (signatures[i].length != 0) signed += weight;
        }
        if (2 * signed <= total) revert NoMajority(signed, total);
        Ledger memory ledger = escrow.ledger(jobId);
        return 2 * signed > total + ledger.total - ledger.claimed;
    }

    function _verify(address[] memory members, bytes[] calldata signatures, bytes32 statement, bool all) private view {
        if (signatures.length != members.length) revert WrongSignatureCount(signatures.length, members.length);
        bytes32 digest = _hashTypedDataV4(statement);
        for (uint256 i = 0; i < members.length; ++i) {
            if (!all && signatures[i].length == 0) continue;
            if (!SignatureChecker.isValidSignatureNow(members[i], digest, signatures[i])) revert BadSignature(members[i]);
        }
    }
}
