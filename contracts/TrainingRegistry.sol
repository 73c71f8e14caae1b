// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {IRegistry} from "./interfaces/IRegistry.sol";
import {Job, JobEscrow, JobTerms, Kind, State} from "./JobEscrow.sol";
import {Role, StakeManager} from "./StakeManager.sol";
import {Result} from "./Voting.sol";

/// @param ratePerSample Wei for a verified sample.
/// @param stake Wei that each trainer allocates, and loses if it cheats.
/// @param segmentSteps Steps between two posts of a trainer.
/// @param stallSeconds How long validators wait for further posts before they open a round.
/// @param minTrainers The minimum size of the first view.
struct TrainingTerms {
    uint96 ratePerSample;
    uint96 stake;
    uint32 steps;
    uint32 segmentSteps;
    uint32 stallSeconds;
    uint16 minTrainers;
}

/// @param peerKey The key that the trainer had bound when it joined; zero if it has not joined.
struct Trainer {
    bytes32 peerKey;
    uint96 allocation;
    uint40 leftAt;
    bool banned;
}

/// @title Trainers, their stake and their posts
contract TrainingRegistry is IRegistry, Controlled {
    uint256 public constant MAX_MEMBERS = 256;

    StakeManager public immutable stakes;
    JobEscrow public immutable escrow;
    uint96 public immutable minTrainerStake;
    uint96 public immutable maxTrainerStake;

    /// @notice The peer key that a wallet bound last.
    mapping(address wallet => bytes32) public peerOf;
    /// @notice How many final results have ordered a rollback.
    mapping(uint256 jobId => uint256) public rollbacks;
    /// @notice When the latest of them became final.
    mapping(uint256 jobId => uint40) public rolledBackAt;
    /// @notice When the latest final round opened.
    mapping(uint256 jobId => uint40) public settledUntil;
    mapping(uint256 => TrainingTerms) private _terms;
    mapping(uint256 => mapping(address => Trainer)) private _trainers;
    mapping(uint256 => mapping(address => mapping(bytes32 => bool))) private _posted;

    /// @dev Ed25519 is too expensive on chain. Readers verify `signature` over "hydra-peer:" chainId ":" registry ":"
    /// wallet, with lowercase hex addresses, and ignore an invalid binding.
    event PeerBound(address indexed wallet, bytes32 indexed peerKey, bytes signature);
    /// @param host An IPv6 or IPv4-mapped address.
    /// @param port Zero withdraws the announcement.
    event PeerAnnounced(address indexed wallet, bytes16 host, uint16 port);
    event TrainingOpened(uint256 indexed jobId, TrainingTerms terms);
    event TrainerJoined(uint256 indexed jobId, address indexed trainer, bytes32 indexed peerKey);
    event TrainerLeft(uint256 indexed jobId, address indexed trainer);
    event TrainerBanned(uint256 indexed jobId, address indexed trainer, uint256 slashed);
    /// @notice A journal segment of the steps from `firstStep` to `lastStep`, inclusive.
    event RecordPosted(
        uint256 indexed jobId, address indexed trainer, uint32 firstStep, uint32 lastStep, bytes32 digest, string cid
    );

    error InvalidPeerBinding(bytes32 peerKey, uint256 signatureLength);
    error NotRunning(uint256 jobId);
    error NoPeerBound(address wallet);
    error AlreadyJoined(uint256 jobId, address trainer);
    /// @notice The account has not joined, has left or is banned.
    error NotTrainer(uint256 jobId, address account);
    error DuplicateRecord(uint256 jobId, address trainer, bytes32 digest);
    error NothingToRelease(uint256 jobId, address trainer);

    constructor(StakeManager stakes_, JobEscrow escrow_, uint96 minTrainerStake_, uint96 maxTrainerStake_, address admin)
        Controlled(admin)
    {
        Bounds.check("minTrainerStake", minTrainerStake_, 1, maxTrainerStake_);
        (stakes, escrow, minTrainerStake, maxTrainerStake) = (stakes_, escrow_, minTrainerStake_, maxTrainerStake_);
    }

    /// @notice Bind an Ed25519 peer key to the caller. Keys are not exclusive, so that nobody can squat on one.
    function bindPeer(bytes32 peerKey, bytes calldata signature) external {
        if (peerKey == 0 || signature.length != 64) revert InvalidPeerBinding(peerKey, signature.length);
        peerOf[msg.sender] = peerKey;
        emit PeerBound(msg.sender, peerKey, signature);
    }

    /// @notice Publish the address of the caller's peer, for nodes that know only the chain.
    function announcePeer(bytes16 host, uint16 port) external {
        emit PeerAnnounced(msg.sender, host, port);
    }

    /// @notice Open a training job. The escrow needs an allowance of the reward and the opening fee.
    function openTraining(JobTerms calldata job, TrainingTerms calldata terms_) external returns (uint256 jobId) {
        checkTerms(job, terms_);
        jobId = escrow.open(msg.sender, Kind.Training, job);
        _terms[jobId] = terms_;
        emit TrainingOpened(jobId, terms_);
    }

    /// @notice Join a job whose committee has formed, allocating its stake.
    function join(uint256 jobId) external {
        if (requireRunning(jobId).cancelledAt != 0) revert NotRunning(jobId);
        bytes32 peerKey = peerOf[msg.sender];
        if (peerKey == 0) revert NoPeerBound(msg.sender);
        if (_trainers[jobId][msg.sender].peerKey != 0) revert AlreadyJoined(jobId, msg.sender);
        _trainers[jobId][msg.sender] = Trainer(peerKey, _terms[jobId].stake, 0, false);
        emit TrainerJoined(jobId, msg.sender, peerKey);
        stakes.allocate(Role.Trainer, msg.sender, jobId, _terms[jobId].stake);
    }

    /// @notice Leave a job. Before work has begun, this releases the stake and allows joining again.
    function leave(uint256 jobId) external {
        requireTrainer(jobId, msg.sender);
        _trainers[jobId][msg.sender].leftAt = uint40(block.timestamp);
        emit TrainerLeft(jobId, msg.sender);
        if (escrow.job(jobId).hasWork) return;
        _release(jobId, msg.sender);
        delete _trainers[jobId][msg.sender];
    }

    /// @notice Release a trainer's stake once it `isReleasable`. Anyone may call this.
    function release(uint256 jobId, address account) external {
        if (!isReleasable(jobId, account)) revert NothingToRelease(jobId, account);
        _release(jobId, account);
    }

    /// @notice Post the digest of a journal segment.
    /// @dev Digests are unique per trainer only; otherwise copying a pending one would block its author.
    function postRecord(uint256 jobId, uint32 firstStep, uint32 lastStep, bytes32 digest, string calldata cid) external {
        if (!requireRunning(jobId).hasWork) revert NotRunning(jobId);
        requireTrainer(jobId, msg.sender);
        Bounds.check("lastStep", lastStep, firstStep, _terms[jobId].steps - 1);
        Bounds.checkCid(cid);
        if (_posted[jobId][msg.sender][digest]) revert DuplicateRecord(jobId, msg.sender, digest);
        _posted[jobId][msg.sender][digest] = true;
        emit RecordPosted(jobId, msg.sender, firstStep, lastStep, digest, cid);
    }

    /// @inheritdoc IRegistry
    function applyResult(uint256 jobId, Result calldata result, uint40 cutoff) external onlyRole(CONTROLLER_ROLE) {
        settledUntil[jobId] = cutoff;
        if (result.rollback) (rollbacks[jobId], rolledBackAt[jobId]) = (rollbacks[jobId] + 1, uint40(block.timestamp));
        for (uint256 i = 0; i < result.penalties.length; ++i) {
            address account = address(uint160(result.penalties[i]));
            Trainer storage cheat = _trainers[jobId][account];
            if (cheat.peerKey == 0 || cheat.banned) continue;
            uint96 amount = cheat.allocation;
            (cheat.banned, cheat.allocation) = (true, 0);
            emit TrainerBanned(jobId, account, amount);
            stakes.slash(Role.Trainer, account, jobId, amount, address(escrow));
            escrow.addSlashed(jobId, amount);
        }
    }

    /// @notice Revert with OutOfRange unless the deployment admits these terms.
    function checkTerms(JobTerms calldata job, TrainingTerms calldata terms_) public view {
        escrow.checkTerms(job);
        Bounds.check("stake", terms_.stake, minTrainerStake, maxTrainerStake);
        Bounds.check("steps", terms_.steps, 1, type(uint32).max);
        Bounds.check("segmentSteps", terms_.segmentSteps, 1, type(uint32).max);
        Bounds.check("stallSeconds", terms_.stallSeconds, 1, job.window);
        Bounds.check("minTrainers", terms_.minTrainers, 1, MAX_MEMBERS);
    }

    /// @notice Whether the job has ended, or a final round opened at least a window after the trainer left.
    function isReleasable(uint256 jobId, address account) public view returns (bool) {
        (Job memory job, Trainer storage entry) = (escrow.job(jobId), _trainers[jobId][account]);
        bool audited = entry.leftAt != 0 && settledUntil[jobId] >= entry.leftAt + job.window;
        return entry.allocation != 0 && (job.endedAt != 0 || audited);
    }

    /// @notice Return a training job between its start and the end of work, and revert otherwise.
    function requireRunning(uint256 jobId) public view returns (Job memory job) {
        job = escrow.job(jobId);
        if (job.kind != Kind.Training || job.state != State.Active || block.timestamp >= job.workEnd) {
            revert NotRunning(jobId);
        }
    }

    /// @notice Revert unless the account's stake backs further work in the job.
    function requireTrainer(uint256 jobId, address account) public view {
        Trainer storage entry = _trainers[jobId][account];
        if (entry.allocation == 0 || entry.leftAt != 0) revert NotTrainer(jobId, account);
    }

    function trainer(uint256 jobId, address account) external view returns (Trainer memory) {
        return _trainers[jobId][account];
    }

    function terms(uint256 jobId) external view returns (TrainingTerms memory) {
        return _terms[jobId];
    }

    function _release(uint256 jobId, address account) private {
        uint96 amount = _trainers[jobId][account].allocation;
        _trainers[jobId][account].allocation = 0;
        stakes.release(Role.Trainer, account, jobId, amount);
    }
}
