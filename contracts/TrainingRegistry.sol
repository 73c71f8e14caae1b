// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {Committees} from "./Committees.sol";
import {IRegistry} from "./interfaces/IRegistry.sol";
import {Job, JobEscrow, JobTerms, Kind, State} from "./JobEscrow.sol";
import {Role, StakeManager} from "./StakeManager.sol";
import {Result} from "./Voting.sol";

/// @notice The terms of a training job, in addition to its `JobTerms`.
/// @param ratePerSample The wei that a trainer earns for each sample in a certified step.
/// @param stake The wei of stake that a working trainer locks, and loses if it cheats.
/// @param minTrainers The number of trainers that must be ready before training begins.
/// @param seats The number of places for trainers, which is the most that work at one time.
struct TrainingTerms {
    uint96 ratePerSample;
    uint96 stake;
    uint32 steps;
    uint16 minTrainers;
    uint16 seats;
}

/// @notice The state of one trainer in one job.
/// @param peerKey The key that the trainer had bound when it joined; zero if it has not joined.
/// @param wasSeated Whether it has or had a seat, a place in the job. Until then, none of its stake is locked.
/// @param allocation The wei of its stake that are locked for the job.
struct Trainer {
    bytes32 peerKey;
    uint96 allocation;
    uint40 leftAt;
    bool banned;
    bool wasSeated;
}

/// @notice The committee's list of all trainers that have a seat, a place in the job, from now on.
struct Seating {
    address[] trainers;
}

/// @notice The committee's statement that it has checked the training steps after the last certified one, up to `step`.
/// Only certified steps are paid.
/// @param step The number of certified steps afterward.
/// @param record The digest of the last step's record.
/// @param state The digest of the state after that step.
/// @param segmentCid The file with the records of the new steps.
struct Certificate {
    uint32 step;
    bytes32 record;
    bytes32 state;
    string segmentCid;
}

/// @notice The committee's order to start the trainers' swarm anew from the last certified step, without any later
/// steps. One run of the swarm between two such restarts is a launch.
/// @param roster The trainers that begin.
/// @param expelled The trainers that a recomputation has proved to be cheating.
/// @param opensAt Other trainers may take part once this many steps are certified.
struct Launch {
    address[] roster;
    address[] expelled;
    uint32 opensAt;
}

/// @notice A training job's certified progress, to which the committee's certificates, restarts and seatings, its
/// moves, have led.
/// @param step The number of certified steps.
/// @param launch The number of the swarm's current run, from one; zero before training begins.
/// @param link The digest of the latest move, which covers all earlier ones; zero at first.
struct Head {
    uint32 step;
    uint32 launch;
    bytes32 link;
}

/// @notice A claim that a training step is false, for which the accuser has locked a bond from its stake in `role`.
/// @param bonded Whether the bond is still locked.
struct Accusation {
    address accuser;
    Role role;
    bool bonded;
}

/// @notice How many of a job's accusations the rounds have dealt with. Accusations are numbered from zero.
/// @param count How many were made.
/// @param heard How many preceded the latest round.
/// @param judged How many preceded the latest final round.
/// @param period The number of final rounds. Quotas begin anew with each.
/// @param closed Whether a closing round is final, so that no more are accepted.
struct Docket {
    uint32 count;
    uint32 heard;
    uint32 judged;
    uint32 period;
    bool closed;
}

/// @title Trainers and their stake, the committee's moves, and accusations
/// @notice Registers the trainers of training jobs, records which steps the committee has certified, and slashes the
/// trainers whom an accusation has proved to be cheating. See docs/explanation/audit.md. This contract holds no funds.
contract TrainingRegistry is IRegistry, Controlled {
    enum Move {
        Certify,
        Restart,
        Seat
    }

    /// @notice The most trainers that may ever work in one job. A result's document names each, and must fit into one
    /// IPFS block.
    uint256 public constant MAX_TRAINERS = 4096;
    uint256 public constant MAX_ROSTER = 64;
    uint256 public constant MAX_EXPELLED = 256;
    uint256 public constant MAX_NAMED_TRAINERS = 256;
    /// @notice The most accusations between two final rounds: for the sponsor, for each committee member, and for all
    /// others together.
    uint256 public constant ACCUSATION_QUOTA = 16;
    /// @dev A bond, and an accuser's reward, is the trainer stake divided by this.
    uint96 private constant STAKE_DIVISOR = 4;
    /// @dev Half of the fee must pay for two closing rounds.
    uint256 private constant MIN_FEE_MULTIPLE = 4;
    address private constant OUTSIDERS = address(0);

    StakeManager public immutable stakes;
    JobEscrow public immutable escrow;
    Committees public immutable committees;
    uint96 public immutable minTrainerStake;
    uint96 public immutable maxTrainerStake;

    /// @notice The public key of the network peer that a wallet has named last with `bindPeer`.
    mapping(address wallet => bytes32) public peerOf;
    mapping(uint256 => TrainingTerms) private _terms;
    mapping(uint256 jobId => bool) private _namesTrainers;
    mapping(uint256 jobId => mapping(address wallet => bool)) private _isNamed;
    mapping(uint256 => mapping(address => Trainer)) private _trainers;
    mapping(uint256 => uint256) private _trainerCounts;
    mapping(uint256 => Head) private _heads;
    mapping(uint256 => Docket) private _dockets;
    mapping(uint256 jobId => mapping(uint256 number => Accusation)) private _accusations;
    mapping(uint256 jobId => mapping(uint32 period => mapping(address holder => uint256))) private _quotaUsed;

    /// @dev Ed25519 is too expensive on chain. Readers verify `signature` over "hydra-peer:" chainId ":" registry ":"
    /// wallet, with lowercase hex addresses, and ignore an invalid binding.
    event PeerBound(address indexed wallet, bytes32 indexed peerKey, bytes signature);
    /// @param host An IPv6 or IPv4-mapped address.
    /// @param port Zero withdraws the announcement.
    event PeerAnnounced(address indexed wallet, bytes16 host, uint16 port);
    /// @param trainers The only wallets that may join; empty if anyone may.
    event TrainingOpened(uint256 indexed jobId, TrainingTerms terms, address[] trainers);
    event TrainerJoined(uint256 indexed jobId, address indexed trainer, bytes32 indexed peerKey);
    event TrainerLeft(uint256 indexed jobId, address indexed trainer);
    /// @param taken For each of the trainers, whether it has the seat. If not, it had left or lacked the stake.
    event Seated(uint256 indexed jobId, address[] trainers, bool[] taken, bytes32 link);
    event TrainerBanned(uint256 indexed jobId, address indexed trainer, uint256 slashed);
    /// @param signers How many members signed.
    event Certified(uint256 indexed jobId, uint32 launch, Certificate certificate, uint16 signers, bytes32 link);
    /// @param step The number of certified steps, from which the swarm's run `number` begins.
    event Restarted(uint256 indexed jobId, uint32 number, uint32 step, Launch launch, bytes32 link);
    event Accused(uint256 indexed jobId, uint32 number, address indexed accuser, uint256 bond, string cid);
    event AccuserRewarded(uint256 indexed jobId, uint32 number, address indexed accuser, uint256 amount);
    event BondForfeited(uint256 indexed jobId, uint32 number, address indexed accuser, uint256 amount);
    event BondReleased(uint256 indexed jobId, uint32 number);

    error InvalidPeerBinding(bytes32 peerKey, uint256 signatureLength);
    error NotRunning(uint256 jobId);
    error NoPeerBound(address wallet);
    error NotNamed(uint256 jobId, address wallet);
    error AlreadyJoined(uint256 jobId, address trainer);
    /// @notice The account has not joined, has left or is banned.
    error NotTrainer(uint256 jobId, address account);
    /// @notice The account has not joined, or has been given a seat.
    error NotWaiting(uint256 jobId, address account);
    error NothingToRelease(uint256 jobId, address trainer);
    error NoLaunch(uint256 jobId);
    error AccusationsClosed(uint256 jobId);
    error QuotaExhausted(uint256 jobId, address accuser);
    error BondNotReleasable(uint256 jobId, uint32 number);

    constructor(
        StakeManager stakes_,
        JobEscrow escrow_,
        Committees committees_,
        uint96 minTrainerStake_,
        uint96 maxTrainerStake_,
        address deployer
    ) Controlled(deployer) {
        Bounds.check("minTrainerStake", minTrainerStake_, STAKE_DIVISOR, maxTrainerStake_);
        (stakes, escrow, committees) = (stakes_, escrow_, committees_);
        (minTrainerStake, maxTrainerStake) = (minTrainerStake_, maxTrainerStake_);
    }

    /// @notice Declare the Ed25519 key with which the caller's node signs on the peer-to-peer network. Keys are not
    /// exclusive, so that nobody can block one by claiming it first.
    function bindPeer(bytes32 peerKey, bytes calldata signature) external {
        if (peerKey == 0 || signature.length != 64) revert InvalidPeerBinding(peerKey, signature.length);
        peerOf[msg.sender] = peerKey;
        emit PeerBound(msg.sender, peerKey, signature);
    }

    /// @notice Publish the network address of the caller's node, so that nodes that know only the chain can find it.
    function announcePeer(bytes16 host, uint16 port) external {
        emit PeerAnnounced(msg.sender, host, port);
    }

    /// @notice Open a training job. The caller must have approved the reward and the opening fee to the escrow.
    /// @param trainers The only wallets that may ever join; empty if anyone may.
    function openTraining(JobTerms calldata job, TrainingTerms calldata terms_, address[] calldata trainers)
        external
        returns (uint256 jobId)
    {
        checkTerms(job, terms_);
        jobId = escrow.open(msg.sender, Kind.Training, job);
        _terms[jobId] = terms_;
        if (trainers.length != 0) {
            Bounds.check("named trainers", trainers.length, terms_.minTrainers, MAX_NAMED_TRAINERS);
            _namesTrainers[jobId] = true;
            for (uint256 i = 0; i < trainers.length; ++i) {
                _isNamed[jobId][trainers[i]] = true;
            }
        }
        emit TrainingOpened(jobId, terms_, trainers);
    }

    /// @notice Apply for a seat, a place as a trainer, in a job whose committee has formed. This lets the committee
    /// lock the job's stake.
    /// @dev Each wallet gets a chance in the draw of seats, so it must have that stake now. Moving it to another wallet
    /// means unbonding it.
    function join(uint256 jobId) external {
        if (_requireRunning(jobId).canceledAt != 0) revert NotRunning(jobId);
        if (!admits(jobId, msg.sender)) revert NotNamed(jobId, msg.sender);
        bytes32 peerKey = peerOf[msg.sender];
        if (peerKey == 0) revert NoPeerBound(msg.sender);
        if (_trainers[jobId][msg.sender].peerKey != 0) revert AlreadyJoined(jobId, msg.sender);
        (uint96 free, uint96 needed) = (_freeStake(msg.sender), _terms[jobId].stake);
        if (free < needed) revert StakeManager.InsufficientStake(Role.Trainer, msg.sender, free, needed);
        _trainers[jobId][msg.sender].peerKey = peerKey;
        emit TrainerJoined(jobId, msg.sender, peerKey);
    }

    /// @notice Withdraw an application to train in a job, if the caller has never been given a place. The caller may
    /// join again.
    /// @dev Unlike `leave`, this fails if a seat has just been given, whose stake would stay locked for nothing.
    function stopWaiting(uint256 jobId) public {
        Trainer storage entry = _trainers[jobId][msg.sender];
        if (entry.peerKey == 0 || entry.wasSeated) revert NotWaiting(jobId, msg.sender);
        delete _trainers[jobId][msg.sender];
        emit TrainerLeft(jobId, msg.sender);
    }

    /// @notice Leave a job as a trainer. Before work has begun, this unlocks the stake and allows joining again.
    function leave(uint256 jobId) external {
        Trainer storage entry = _trainers[jobId][msg.sender];
        if (entry.peerKey != 0 && !entry.wasSeated) return stopWaiting(jobId);
        if (entry.allocation == 0 || entry.leftAt != 0) revert NotTrainer(jobId, msg.sender);
        entry.leftAt = uint40(block.timestamp);
        emit TrainerLeft(jobId, msg.sender);
        if (escrow.job(jobId).hasWork) return;
        _release(jobId, msg.sender);
        delete _trainers[jobId][msg.sender];
        _trainerCounts[jobId] -= 1;
    }

    /// @notice Unlock a trainer's stake after the job has ended. Anyone may call this.
    function release(uint256 jobId, address account) external {
        if (!isReleasable(jobId, account)) revert NothingToRelease(jobId, account);
        _release(jobId, account);
    }

    /// @notice Record that the committee has checked further training steps, so that they will be paid. Certifying the
    /// last step ends the work. Anyone may send the committee's signatures.
    /// @param signatures Concatenated EIP-191 signatures of the move's digest by a quorum, in ascending order of
    /// signer.
    function certify(uint256 jobId, Certificate calldata certificate, bytes calldata signatures) external {
        Head storage head_ = _heads[jobId];
        uint32 steps = _terms[jobId].steps;
        if (head_.launch == 0) revert NoLaunch(jobId);
        // A job with a launch is a training job, and stays active at least until the end of work.
        if (block.timestamp >= escrow.workEndOf(jobId)) revert NotRunning(jobId);
        Bounds.check("step", certificate.step, uint256(head_.step) + 1, steps);
        Bounds.checkCid(certificate.segmentCid);
        (bytes32 link, uint16 signers) = _move(jobId, Move.Certify, keccak256(abi.encode(certificate)), signatures);
        head_.step = certificate.step;
        emit Certified(jobId, head_.launch, certificate, signers, link);
        if (certificate.step == steps) escrow.endWork(jobId);
    }

    /// @notice Start the trainers' swarm anew from the last certified step, as the committee has ordered. The contract
    /// does not check whom the committee names.
    /// @param signatures As for `certify`.
    function restart(uint256 jobId, Launch calldata launch, bytes calldata signatures) external {
        Job memory job = _requireRunning(jobId);
        Bounds.check("roster length", launch.roster.length, 1, _terms[jobId].seats);
        Bounds.check("expelled length", launch.expelled.length, 0, MAX_EXPELLED);
        (bytes32 link,) = _move(jobId, Move.Restart, keccak256(abi.encode(launch)), signatures);
        Head storage head_ = _heads[jobId];
        head_.launch += 1;
        emit Restarted(jobId, head_.launch, head_.step, launch, link);
        if (!job.hasWork) escrow.recordWork(jobId);
    }

    /// @notice Record which trainers the committee has given a seat, a place in the job, and lock the stake of those
    /// that are new. Training goes on without a restart. The stake of a trainer that loses its seat stays locked, so
    /// that its past steps can still be accused.
    /// @param signatures As for `certify`.
    function seat(uint256 jobId, Seating calldata seating, bytes calldata signatures) external {
        if (_requireRunning(jobId).canceledAt != 0) revert NotRunning(jobId);
        Bounds.check("seated trainers", seating.trainers.length, 0, _terms[jobId].seats);
        (bytes32 link,) = _move(jobId, Move.Seat, keccak256(abi.encode(seating)), signatures);
        bool[] memory taken = new bool[](seating.trainers.length);
        for (uint256 i = 0; i < taken.length; ++i) {
            taken[i] = _takeSeat(jobId, seating.trainers[i]);
        }
        emit Seated(jobId, seating.trainers, taken, link);
    }

    /// @notice Accuse a training step of being false. This locks `bondOf(jobId)` of the caller's stake in `role`, which
    /// is burned if the accusation is dismissed.
    /// @param cid The file with the step's record and the state before it.
    function accuse(uint256 jobId, Role role, string calldata cid) external {
        (Job memory job, Docket storage docket_) = (escrow.job(jobId), _dockets[jobId]);
        bool begun = _heads[jobId].launch != 0;
        if (!begun || docket_.closed || job.state != State.Active) revert AccusationsClosed(jobId);
        Bounds.checkCid(cid);
        bool hasOwnQuota = msg.sender == job.sponsor || committees.weightOf(jobId, msg.sender) != 0;
        address holder = hasOwnQuota ? msg.sender : OUTSIDERS;
        if (_quotaUsed[jobId][docket_.period][holder] == ACCUSATION_QUOTA) revert QuotaExhausted(jobId, msg.sender);
        _quotaUsed[jobId][docket_.period][holder] += 1;
        uint32 number = docket_.count;
        docket_.count += 1;
        _accusations[jobId][number] = Accusation(msg.sender, role, true);
        emit Accused(jobId, number, msg.sender, bondOf(jobId), cid);
        stakes.allocate(role, msg.sender, jobId, bondOf(jobId));
    }

    /// @notice Unlock an accuser's bond once it `isBondReleasable`. Anyone may call this.
    function releaseBond(uint256 jobId, uint32 number) external {
        if (!isBondReleasable(jobId, number)) revert BondNotReleasable(jobId, number);
        Accusation storage accusation_ = _accusations[jobId][number];
        accusation_.bonded = false;
        emit BondReleased(jobId, number);
        stakes.release(accusation_.role, accusation_.accuser, jobId, bondOf(jobId));
    }

    /// @inheritdoc IRegistry
    function cutOff(uint256 jobId) external onlyController {
        Docket storage docket_ = _dockets[jobId];
        docket_.heard = docket_.count;
    }

    /// @inheritdoc IRegistry
    function applyResult(uint256 jobId, Result calldata result, bool closing) external onlyController {
        Docket storage docket_ = _dockets[jobId];
        for (uint256 i = 0; i < result.penalties.length; ++i) {
            uint256 number = result.penalties[i] >> 160;
            address culprit = address(uint160(result.penalties[i]));
            if (number >= docket_.heard) continue;
            if (culprit != address(0)) _convict(jobId, uint32(number), culprit);
            // A bond that an earlier round has spared is no longer at risk.
            else if (number >= docket_.judged) _dismiss(jobId, uint32(number));
        }
        docket_.judged = docket_.heard;
        docket_.period += 1;
        docket_.closed = closing;
    }

    /// @inheritdoc IRegistry
    function awaitsInputs(uint256) external pure returns (bool) {
        return false;
    }

    /// @inheritdoc IRegistry
    function hasLateInputs(uint256 jobId) external view returns (bool) {
        return _dockets[jobId].count > _dockets[jobId].heard;
    }

    /// @notice Revert with OutOfRange unless the deployment admits these terms.
    function checkTerms(JobTerms calldata job, TrainingTerms calldata terms_) public view {
        escrow.checkTerms(job);
        uint256 minFee = MIN_FEE_MULTIPLE * escrow.limits().minValidatorFee;
        uint256 maxFeePercent = escrow.MAX_FEE_PERCENT();
        Bounds.check("reward", job.reward, minFee * 100 / maxFeePercent, type(uint96).max);
        Bounds.check("validatorFee", job.validatorFee, minFee, job.reward * maxFeePercent / 100);
        Bounds.check("stake", terms_.stake, minTrainerStake, maxTrainerStake);
        Bounds.check("steps", terms_.steps, 1, type(uint32).max);
        Bounds.check("minTrainers", terms_.minTrainers, 1, MAX_ROSTER);
        Bounds.check("seats", terms_.seats, terms_.minTrainers, MAX_ROSTER);
    }

    /// @notice Whether a wallet may join a job as a trainer, because the sponsor has named it or has named nobody.
    function admits(uint256 jobId, address wallet) public view returns (bool) {
        return !_namesTrainers[jobId] || _isNamed[jobId][wallet];
    }

    /// @notice Whether `release` can unlock a trainer's stake, because the job has ended. Until the end, the trainer
    /// can be accused.
    function isReleasable(uint256 jobId, address account) public view returns (bool) {
        return _trainers[jobId][account].allocation != 0 && escrow.job(jobId).endedAt != 0;
    }

    /// @notice Whether `releaseBond` can unlock an accusation's bond, because a final round has spared it or the job
    /// has ended.
    function isBondReleasable(uint256 jobId, uint32 number) public view returns (bool) {
        if (!_accusations[jobId][number].bonded) return false;
        return number < _dockets[jobId].judged || escrow.job(jobId).endedAt != 0;
    }

    /// @notice The wei of stake that an accusation locks in a job.
    function bondOf(uint256 jobId) public view returns (uint96) {
        return _terms[jobId].stake / STAKE_DIVISOR;
    }

    /// @notice A job's number of certified steps, the number of its swarm's current run, and the digest of the
    /// committee's latest move.
    function head(uint256 jobId) external view returns (Head memory) {
        return _heads[jobId];
    }

    /// @notice How many accusations a job has, and how many of them the rounds have dealt with.
    function docket(uint256 jobId) external view returns (Docket memory) {
        return _dockets[jobId];
    }

    /// @notice Who has made one of a job's accusations, and whether its bond is still locked.
    function accusation(uint256 jobId, uint32 number) external view returns (Accusation memory) {
        return _accusations[jobId][number];
    }

    /// @notice The state of a trainer in a job.
    function trainer(uint256 jobId, address account) external view returns (Trainer memory) {
        return _trainers[jobId][account];
    }

    /// @notice The terms of a training job.
    function terms(uint256 jobId) external view returns (TrainingTerms memory) {
        return _terms[jobId];
    }

    /// @dev Checks a move's signatures and makes its digest the new link. The digest covers the previous link, so
    /// signatures are valid once, and only directly after the move that their signers saw last.
    function _move(uint256 jobId, Move kind, bytes32 content, bytes calldata signatures)
        private
        returns (bytes32 link, uint16 signers)
    {
        Head storage head_ = _heads[jobId];
        link = keccak256(abi.encode(block.chainid, address(this), jobId, head_.link, kind, content));
        head_.link = link;
        signers = committees.requireQuorum(jobId, MessageHashUtils.toEthSignedMessageHash(link), signatures);
    }

    /// @dev Never reverts, or an applicant could block every seating by withdrawing just ahead of it.
    function _takeSeat(uint256 jobId, address account) private returns (bool) {
        Trainer storage entry = _trainers[jobId][account];
        if (entry.wasSeated) return entry.leftAt == 0 && !entry.banned;
        uint96 needed = _terms[jobId].stake;
        if (entry.peerKey == 0 || _freeStake(account) < needed || _trainerCounts[jobId] == MAX_TRAINERS) return false;
        _trainerCounts[jobId] += 1;
        (entry.wasSeated, entry.allocation) = (true, needed);
        stakes.allocate(Role.Trainer, account, jobId, needed);
        return true;
    }

    function _freeStake(address wallet) private view returns (uint96) {
        StakeManager.Account memory account = stakes.accountOf(Role.Trainer, wallet);
        return account.active - account.allocated;
    }

    /// @dev The accuser may be the culprit, so most of the stake is burned.
    function _convict(uint256 jobId, uint32 number, address culprit) private {
        Trainer storage entry = _trainers[jobId][culprit];
        if (!entry.wasSeated || entry.banned) return;
        uint96 amount = entry.allocation;
        (entry.banned, entry.allocation) = (true, 0);
        emit TrainerBanned(jobId, culprit, amount);
        address accuser = _accusations[jobId][number].accuser;
        uint96 reward = amount / STAKE_DIVISOR;
        emit AccuserRewarded(jobId, number, accuser, reward);
        stakes.slash(Role.Trainer, culprit, jobId, amount, address(escrow));
        escrow.credit(accuser, reward);
        escrow.credit(address(0), amount - reward);
    }

    function _dismiss(uint256 jobId, uint32 number) private {
        Accusation storage accusation_ = _accusations[jobId][number];
        if (!accusation_.bonded) return;
        accusation_.bonded = false;
        uint96 bond = bondOf(jobId);
        emit BondForfeited(jobId, number, accusation_.accuser, bond);
        stakes.slash(accusation_.role, accusation_.accuser, jobId, bond, address(escrow));
        escrow.credit(address(0), bond);
    }

    /// @dev Returns a training job between its start and the end of work, and reverts otherwise.
    function _requireRunning(uint256 jobId) private view returns (Job memory job) {
        job = escrow.job(jobId);
        if (job.kind != Kind.Training || job.state != State.Active || block.timestamp >= job.workEnd) {
            revert NotRunning(jobId);
        }
    }

    function _release(uint256 jobId, address account) private {
        uint96 amount = _trainers[jobId][account].allocation;
        _trainers[jobId][account].allocation = 0;
        stakes.release(Role.Trainer, account, jobId, amount);
    }
}
