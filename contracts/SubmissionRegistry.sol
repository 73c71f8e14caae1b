// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {SignatureChecker} from "@openzeppelin/contracts/utils/cryptography/SignatureChecker.sol";
import {Nonces} from "@openzeppelin/contracts/utils/Nonces.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {Deposits} from "./base/Deposits.sol";
import {IRegistry} from "./interfaces/IRegistry.sol";
import {Job, JobEscrow, JobTerms, Kind, State} from "./JobEscrow.sol";
import {Result} from "./Voting.sol";

/// @param revealSeconds The last part of the job's duration. Commitments are accepted before it.
/// @param maxItems Items per submission.
/// @param maxSubmissions With `maxItems`, bounds the work that validators accept.
/// @param bond Wei deposited with each submission until its data has proved available.
struct CampaignTerms {
    uint32 revealSeconds;
    uint32 maxItems;
    uint16 maxSubmissions;
    uint96 bond;
}

enum SubmissionState {
    None,
    Committed,
    Revealed,
    Revoked
}

/// @param shown Whether it was revealed, and not revoked before the end of the reveal window.
/// @param payer The account that paid the bond; zero once the bond is settled.
struct Submission {
    address contributor;
    SubmissionState state;
    bool shown;
    address payer;
    bytes32 commitment;
}

/// @title Data submissions by commit and reveal
/// @notice A submission's ID is `jobId << 32 | number`, where numbers count from one in commit order.
contract SubmissionRegistry is IRegistry, Controlled, EIP712, Nonces {
    using Deposits for IERC20;

    uint256 public constant MIN_CAPACITY = 64;
    uint256 public constant MAX_CAPACITY = 4096;
    bytes32 private constant COMMIT_TYPEHASH =
        keccak256("Commit(uint256 jobId,address contributor,bytes32 commitment,uint256 nonce,uint256 deadline)");

    IERC20 public immutable token;
    JobEscrow public immutable escrow;
    uint96 public immutable minSubmissionFee;
    uint96 public immutable maxBond;

    mapping(uint256 jobId => uint256) public submissionCount;
    mapping(uint256 => CampaignTerms) private _terms;
    mapping(uint256 => Submission) private _submissions;
    /// @dev The final result's penalties: bit `(number - 1) % 256` of word `(number - 1) / 256`.
    mapping(uint256 => uint256[]) private _unavailable;

    event CampaignOpened(uint256 indexed jobId, CampaignTerms terms);
    event Committed(
        uint256 indexed submissionId,
        uint256 indexed jobId,
        address indexed contributor,
        bytes32 commitment,
        address payer,
        uint256 fee
    );
    event Revealed(
        uint256 indexed submissionId,
        uint256 indexed jobId,
        address indexed contributor,
        bytes32 itemsRoot,
        uint32 itemCount,
        string cid,
        bytes32 licenceHash,
        bytes32 consentHash
    );
    /// @param deferred Whether the submission is still scored. Its keys are then kept until the notice after the job's end.
    event Revoked(uint256 indexed submissionId, uint256 indexed jobId, address indexed contributor, bool deferred);
    /// @param returned Whether the bond was credited to its payer; otherwise it was burned.
    event BondSettled(
        uint256 indexed submissionId, uint256 indexed jobId, address indexed payer, uint256 bond, bool returned
    );

    error CommitClosed(uint256 jobId);
    error CampaignFull(uint256 jobId, uint256 limit);
    error SignatureExpired(uint256 deadline);
    error InvalidSignature(address signer);
    error OutsideRevealWindow(uint256 jobId, uint40 commitEnd, uint40 revealEnd);
    error WrongSubmissionState(uint256 submissionId, SubmissionState state);
    error NotContributor(uint256 submissionId, address caller);
    error CommitmentMismatch(uint256 submissionId);
    /// @notice The job has not ended, or the bond is already settled.
    error BondNotDue(uint256 submissionId);

    constructor(IERC20 token_, JobEscrow escrow_, uint96 minSubmissionFee_, uint96 maxBond_, address deployer)
        Controlled(deployer)
        EIP712("Hydra submissions", "1")
    {
        (token, escrow, minSubmissionFee, maxBond) = (token_, escrow_, minSubmissionFee_, maxBond_);
    }

    /// @notice Open a campaign. The escrow needs an allowance of the reward and the opening fee.
    function openCampaign(JobTerms calldata job, CampaignTerms calldata terms_) external returns (uint256 jobId) {
        checkTerms(job, terms_);
        jobId = escrow.open(msg.sender, Kind.Campaign, job);
        _terms[jobId] = terms_;
        emit CampaignOpened(jobId, terms_);
    }

    /// @notice Commit to a submission. Needs an allowance of the bond and `submissionFee`.
    /// @param maxFee The highest submission fee that the caller accepts.
    function commit(uint256 jobId, bytes32 commitment, uint256 maxFee) external returns (uint256 submissionId) {
        return _commit(jobId, msg.sender, commitment, maxFee);
    }

    /// @notice Commit for a contributor that needs neither ether nor tokens. The caller pays the fee and the bond.
    /// @param signature The contributor's EIP-712 or ERC-1271 signature of `Commit`.
    function commitFor(
        uint256 jobId,
        address contributor,
        bytes32 commitment,
        uint256 maxFee,
        uint256 deadline,
        bytes calldata signature
    ) external returns (uint256 submissionId) {
        if (block.timestamp > deadline) revert SignatureExpired(deadline);
        bytes32 hash =
            keccak256(abi.encode(COMMIT_TYPEHASH, jobId, contributor, commitment, _useNonce(contributor), deadline));
        if (!SignatureChecker.isValidSignatureNow(contributor, _hashTypedDataV4(hash), signature)) {
            revert InvalidSignature(contributor);
        }
        return _commit(jobId, contributor, commitment, maxFee);
    }

    /// @notice Reveal a submission after the commit window, when it can no longer be copied. Anyone with the salt may.
    function reveal(
        uint256 submissionId,
        bytes32 itemsRoot,
        uint32 itemCount,
        string calldata cid,
        bytes32 licenceHash,
        bytes32 consentHash,
        bytes32 salt
    ) external {
        Submission storage entry = _submissions[submissionId];
        if (entry.state != SubmissionState.Committed) revert WrongSubmissionState(submissionId, entry.state);
        (uint256 jobId, address contributor) = (submissionId >> 32, entry.contributor);
        _checkReveal(jobId, itemCount, cid);
        bytes32 revealed = commitmentOf(jobId, contributor, itemsRoot, itemCount, cid, licenceHash, consentHash, salt);
        if (revealed != entry.commitment) revert CommitmentMismatch(submissionId);
        (entry.state, entry.shown) = (SubmissionState.Revealed, true);
        emit Revealed(submissionId, jobId, contributor, itemsRoot, itemCount, cid, licenceHash, consentHash);
    }

    /// @notice Revoke a submission. This returns the bond in the commit window, and forfeits it in the reveal window.
    function revoke(uint256 submissionId) external {
        Submission storage entry = _submissions[submissionId];
        if (entry.contributor != msg.sender) revert NotContributor(submissionId, msg.sender);
        if (entry.state == SubmissionState.Revoked) revert WrongSubmissionState(submissionId, entry.state);
        (uint40 commitEnd, uint40 revealEnd) = deadlines(submissionId >> 32);
        entry.state = SubmissionState.Revoked;
        if (block.timestamp < revealEnd) entry.shown = false;
        emit Revoked(submissionId, submissionId >> 32, msg.sender, entry.shown);
        if (block.timestamp < commitEnd) _settleBond(submissionId, true);
    }

    /// @notice Return or burn a bond after the job has ended. Anyone may call this.
    function settleBond(uint256 submissionId) external {
        (Submission storage entry, uint256 jobId) = (_submissions[submissionId], submissionId >> 32);
        if (entry.payer == address(0) || escrow.job(jobId).endedAt == 0) revert BondNotDue(submissionId);
        (uint256[] storage bitmap, uint256 index) = (_unavailable[jobId], uint32(submissionId) - 1);
        bool unavailable = index / 256 < bitmap.length && (bitmap[index / 256] >> (index % 256)) & 1 == 1;
        _settleBond(submissionId, entry.shown && !unavailable);
    }

    /// @inheritdoc IRegistry
    /// @dev A campaign's only round opens after its last reveal, so there is nothing to note.
    function cutOff(uint256) external pure {}

    /// @inheritdoc IRegistry
    function applyResult(uint256 jobId, Result calldata result, bool) external onlyController {
        _unavailable[jobId] = result.penalties;
    }

    /// @inheritdoc IRegistry
    function hasLateInputs(uint256) external pure returns (bool) {
        return false;
    }

    /// @notice Revert with OutOfRange unless the deployment admits these terms.
    function checkTerms(JobTerms calldata job, CampaignTerms calldata terms_) public view {
        escrow.checkTerms(job);
        uint32 minWindow = escrow.limits().minWindow;
        Bounds.check("revealSeconds", terms_.revealSeconds, minWindow, job.duration - minWindow);
        Bounds.check("maxItems", terms_.maxItems, 1, type(uint32).max);
        Bounds.check("maxSubmissions", terms_.maxSubmissions, MIN_CAPACITY, MAX_CAPACITY);
        Bounds.check("bond", terms_.bond, 0, maxBond);
    }

    /// @notice The fee that submission `number` burns. The fees of a full campaign exceed its reward.
    function submissionFee(uint256 jobId, uint256 number) public view returns (uint256) {
        uint256 capacity = _terms[jobId].maxSubmissions;
        if (number > capacity) revert CampaignFull(jobId, capacity);
        return minSubmissionFee + escrow.job(jobId).reward * (number ** 4 - (number - 1) ** 4) / capacity ** 4;
    }

    /// @notice The commitment to a submission. It names the contributor, so that a copy cannot be revealed.
    function commitmentOf(
        uint256 jobId,
        address contributor,
        bytes32 itemsRoot,
        uint32 itemCount,
        string calldata cid,
        bytes32 licenceHash,
        bytes32 consentHash,
        bytes32 salt
    ) public view returns (bytes32) {
        bytes32 content = keccak256(abi.encode(itemsRoot, itemCount, keccak256(bytes(cid)), licenceHash, consentHash));
        return keccak256(abi.encode(block.chainid, address(this), jobId, contributor, content, salt));
    }

    /// @notice The ends of the commit and reveal windows; upper bounds until the committee has formed.
    function deadlines(uint256 jobId) public view returns (uint40 commitEnd, uint40 revealEnd) {
        revealEnd = escrow.job(jobId).workEnd;
        commitEnd = revealEnd - _terms[jobId].revealSeconds;
    }

    function terms(uint256 jobId) external view returns (CampaignTerms memory) {
        return _terms[jobId];
    }

    function submission(uint256 submissionId) external view returns (Submission memory) {
        return _submissions[submissionId];
    }

    function _commit(uint256 jobId, address contributor, bytes32 commitment, uint256 maxFee)
        private
        returns (uint256 submissionId)
    {
        Job memory job = escrow.job(jobId);
        bool open = job.kind == Kind.Campaign && job.state == State.Active && job.cancelledAt == 0;
        if (!open || block.timestamp >= job.workEnd - _terms[jobId].revealSeconds) revert CommitClosed(jobId);
        uint256 fee = submissionFee(jobId, ++submissionCount[jobId]);
        Bounds.check("submission fee", fee, 0, maxFee);
        submissionId = jobId << 32 | submissionCount[jobId];
        _submissions[submissionId] = Submission(contributor, SubmissionState.Committed, false, msg.sender, commitment);
        emit Committed(submissionId, jobId, contributor, commitment, msg.sender, fee);
        if (!job.hasWork) escrow.recordWork(jobId);
        escrow.credit(address(0), fee);
        token.deposit(msg.sender, address(escrow), fee + _terms[jobId].bond);
    }

    function _checkReveal(uint256 jobId, uint32 itemCount, string calldata cid) private view {
        (uint40 commitEnd, uint40 revealEnd) = deadlines(jobId);
        if (block.timestamp < commitEnd || block.timestamp >= revealEnd) {
            revert OutsideRevealWindow(jobId, commitEnd, revealEnd);
        }
        Bounds.check("itemCount", itemCount, 1, _terms[jobId].maxItems);
        Bounds.checkCid(cid);
    }

    function _settleBond(uint256 submissionId, bool returned) private {
        (address payer, uint256 bond) = (_submissions[submissionId].payer, _terms[submissionId >> 32].bond);
        _submissions[submissionId].payer = address(0);
        emit BondSettled(submissionId, submissionId >> 32, payer, bond, returned);
        escrow.credit(returned ? payer : address(0), bond);
    }
}
