// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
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
/// @param maxSubmissions With `maxTotalItems`, bounds the work that validators accept.
/// @param bond Wei deposited with each submission until its data has proved available.
/// @param maxTotalItems Items of all submissions together.
/// @param strangerFee The base of an uninvited submission's fee, in wei. It makes splitting a lot among accounts costly.
struct CampaignTerms {
    uint32 revealSeconds;
    uint32 maxItems;
    uint16 maxSubmissions;
    uint96 bond;
    uint32 maxTotalItems;
    uint96 strangerFee;
    bool invitedOnly;
}

/// @notice What a contributor commits to.
/// @param itemCount The most items that it may reveal.
/// @param invitation The key of the invitation that it uses; zero for a stranger.
/// @param promisedItems The most items that a stranger lets invitations place ahead of its own.
/// @param redemption For the first use of a link: its key's EIP-712 signature of `Redeem`.
struct Lot {
    bytes32 commitment;
    uint32 itemCount;
    address invitation;
    uint64 promisedItems;
    bytes redemption;
}

/// @notice A sponsor's word for one contributor. Its key is that contributor's address, or that of a link's secret.
/// @param holder The only account that may use it; zero while a link is unused.
/// @param late Whether a stranger had committed before it was made. Its items are then not paid first.
struct Invitation {
    address holder;
    uint32 maxItems;
    uint32 usedItems;
    bool late;
}

/// @notice What a campaign has taken in. Revoking a submission frees nothing.
/// @param promisedItems The sum of the caps of the invitations that are paid first.
struct Intake {
    uint32 submissions;
    uint32 itemCount;
    uint64 promisedItems;
    bool hasStranger;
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
    uint32 itemCount;
    address payer;
    bytes32 commitment;
}

/// @title Data submissions by commit and reveal
/// @notice A submission's ID is `jobId << 32 | number`, where numbers count from one in commit order.
contract SubmissionRegistry is IRegistry, Controlled, EIP712, Nonces {
    using Deposits for IERC20;

    uint256 public constant MIN_CAPACITY = 64;
    uint256 public constant MAX_CAPACITY = 4096;
    /// @dev Its eighth power times any reward fits in 256 bits.
    uint256 public constant MAX_TOTAL_ITEMS = 2 ** 20;
    uint256 private constant STRANGER_FEE_DIVISOR = 4;
    bytes32 private constant COMMIT_TYPEHASH = keccak256(
        "Commit(uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
        "uint64 promisedItems,uint256 nonce,uint256 deadline)"
    );
    bytes32 private constant REDEEM_TYPEHASH = keccak256("Redeem(uint256 jobId,address contributor)");

    IERC20 public immutable token;
    JobEscrow public immutable escrow;
    uint96 public immutable minSubmissionFee;
    uint96 public immutable maxBond;

    mapping(uint256 => Intake) private _intakes;
    mapping(uint256 jobId => mapping(address key => Invitation)) private _invitations;
    mapping(uint256 => CampaignTerms) private _terms;
    mapping(uint256 => Submission) private _submissions;
    /// @dev The final result's penalties: bit `(number - 1) % 256` of word `(number - 1) / 256`.
    mapping(uint256 => uint256[]) private _unavailable;

    event CampaignOpened(uint256 indexed jobId, CampaignTerms terms);
    event Invited(uint256 indexed jobId, address indexed invitation, uint32 maxItems, bool isLink, bool late);
    event InvitationRevoked(uint256 indexed jobId, address indexed invitation);
    event Committed(
        uint256 indexed submissionId,
        uint256 indexed jobId,
        address indexed contributor,
        bytes32 commitment,
        address payer,
        uint256 fee,
        uint32 itemCount,
        address invitation
    );
    event Revealed(
        uint256 indexed submissionId,
        uint256 indexed jobId,
        address indexed contributor,
        bytes32 itemsRoot,
        uint32 itemCount,
        string cid,
        bytes32 licenseHash,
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
    error TooManyItems(uint256 itemCount, uint256 room);
    error NotSponsor(uint256 jobId, address caller);
    error NotInvited(uint256 jobId, address contributor);
    error AlreadyInvited(uint256 jobId, address invitation);
    /// @notice The invitation does not exist, or has been used.
    error NotRevocable(uint256 jobId, address invitation);
    error MorePromised(uint256 jobId, uint256 promisedItems);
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

    /// @notice Invite contributors as the campaign's sponsor, each for up to `maxItems` items.
    /// @param isLink Whether the keys belong to links. A link serves the first account that uses it.
    function invite(uint256 jobId, address[] calldata keys, uint32 maxItems, bool isLink) external {
        _requireSponsor(jobId);
        if (_hasClosed(jobId, escrow.job(jobId))) revert CommitClosed(jobId);
        Bounds.check("maxItems", maxItems, 1, _terms[jobId].maxTotalItems);
        bool late = _intakes[jobId].hasStranger;
        for (uint256 i = 0; i < keys.length; ++i) {
            address key = keys[i];
            Bounds.check("address", uint160(key), 1, type(uint160).max);
            if (_invitations[jobId][key].maxItems != 0) revert AlreadyInvited(jobId, key);
            _invitations[jobId][key] = Invitation(isLink ? address(0) : key, maxItems, 0, late);
            if (!late) _intakes[jobId].promisedItems += maxItems;
            emit Invited(jobId, key, maxItems, isLink, late);
        }
    }

    /// @notice Revoke an unused invitation as the campaign's sponsor.
    function revokeInvitation(uint256 jobId, address invitation) external {
        _requireSponsor(jobId);
        Invitation memory entry = _invitations[jobId][invitation];
        if (entry.maxItems == 0 || entry.usedItems != 0) revert NotRevocable(jobId, invitation);
        if (!entry.late) _intakes[jobId].promisedItems -= entry.maxItems;
        delete _invitations[jobId][invitation];
        emit InvitationRevoked(jobId, invitation);
    }

    /// @notice Commit to a submission. Needs an allowance of the bond and `submissionFee`.
    /// @param maxFee The highest submission fee that the caller accepts.
    function commit(uint256 jobId, Lot calldata lot, uint256 maxFee) external returns (uint256 submissionId) {
        return _commit(jobId, msg.sender, lot, maxFee);
    }

    /// @notice Commit for a contributor that needs neither ether nor tokens. The caller pays the fee and the bond.
    /// @param signature The contributor's EIP-712 or ERC-1271 signature of `Commit`.
    function commitFor(
        uint256 jobId,
        address contributor,
        Lot calldata lot,
        uint256 maxFee,
        uint256 deadline,
        bytes calldata signature
    ) external returns (uint256 submissionId) {
        if (block.timestamp > deadline) revert SignatureExpired(deadline);
        bytes32 hash = _commitHash(jobId, contributor, lot, _useNonce(contributor), deadline);
        if (!SignatureChecker.isValidSignatureNow(contributor, _hashTypedDataV4(hash), signature)) {
            revert InvalidSignature(contributor);
        }
        return _commit(jobId, contributor, lot, maxFee);
    }

    /// @notice Reveal a submission after the commit window, when it can no longer be copied. Anyone with the salt may.
    function reveal(
        uint256 submissionId,
        bytes32 itemsRoot,
        uint32 itemCount,
        string calldata cid,
        bytes32 licenseHash,
        bytes32 consentHash,
        bytes32 salt
    ) external {
        Submission storage entry = _submissions[submissionId];
        if (entry.state != SubmissionState.Committed) revert WrongSubmissionState(submissionId, entry.state);
        (uint256 jobId, address contributor) = (submissionId >> 32, entry.contributor);
        _checkReveal(jobId, cid);
        Bounds.check("itemCount", itemCount, 1, entry.itemCount);
        bytes32 revealed = commitmentOf(jobId, contributor, itemsRoot, itemCount, cid, licenseHash, consentHash, salt);
        if (revealed != entry.commitment) revert CommitmentMismatch(submissionId);
        (entry.state, entry.shown) = (SubmissionState.Revealed, true);
        emit Revealed(submissionId, jobId, contributor, itemsRoot, itemCount, cid, licenseHash, consentHash);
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
        Bounds.check("maxItems", terms_.maxItems, 1, MAX_TOTAL_ITEMS);
        Bounds.check("maxTotalItems", terms_.maxTotalItems, terms_.maxItems, MAX_TOTAL_ITEMS);
        Bounds.check("maxSubmissions", terms_.maxSubmissions, MIN_CAPACITY, MAX_CAPACITY);
        Bounds.check("bond", terms_.bond, 0, maxBond);
        uint256 maxStrangerFee = uint256(minSubmissionFee) + job.reward / STRANGER_FEE_DIVISOR;
        Bounds.check("strangerFee", terms_.strangerFee, minSubmissionFee, maxStrangerFee);
    }

    /// @notice The fee that submission `number` burns, if it adds `itemCount` items to `earlierItems`.
    /// @dev Using up either the submissions or the items costs more than the reward, even with invitations. The curve for
    /// items is the steeper one, because honest contributors may need half of them: that costs 1/256 of the reward.
    function submissionFee(uint256 jobId, uint256 number, uint256 earlierItems, uint256 itemCount, bool invited)
        public
        view
        returns (uint256 fee)
    {
        (uint256 slots, uint256 room) = (_terms[jobId].maxSubmissions, _terms[jobId].maxTotalItems);
        if (number > slots) revert CampaignFull(jobId, slots);
        if (earlierItems + itemCount > room) revert TooManyItems(itemCount, room - earlierItems);
        uint256 reward = escrow.job(jobId).reward;
        fee = invited ? minSubmissionFee : _terms[jobId].strangerFee;
        fee += reward * (number ** 4 - (number - 1) ** 4) / slots ** 4;
        fee += reward * ((earlierItems + itemCount) ** 8 - earlierItems ** 8) / room ** 8;
    }

    /// @notice The commitment to a submission. It names the contributor, so that a copy cannot be revealed.
    function commitmentOf(
        uint256 jobId,
        address contributor,
        bytes32 itemsRoot,
        uint32 itemCount,
        string calldata cid,
        bytes32 licenseHash,
        bytes32 consentHash,
        bytes32 salt
    ) public view returns (bytes32) {
        bytes32 content = keccak256(abi.encode(itemsRoot, itemCount, keccak256(bytes(cid)), licenseHash, consentHash));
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

    function intake(uint256 jobId) external view returns (Intake memory) {
        return _intakes[jobId];
    }

    function submission(uint256 submissionId) external view returns (Submission memory) {
        return _submissions[submissionId];
    }

    function _commit(uint256 jobId, address contributor, Lot memory lot, uint256 maxFee)
        private
        returns (uint256 submissionId)
    {
        Job memory job = escrow.job(jobId);
        if (job.state != State.Active || _hasClosed(jobId, job)) revert CommitClosed(jobId);
        Bounds.check("itemCount", lot.itemCount, 1, _terms[jobId].maxItems);
        if (lot.invitation == address(0)) _admitStranger(jobId, contributor, lot);
        else _useInvitation(jobId, contributor, lot);
        uint256 fee = _takeRoom(jobId, lot);
        Bounds.check("submission fee", fee, 0, maxFee);
        submissionId = jobId << 32 | _intakes[jobId].submissions;
        _submissions[submissionId] =
            Submission(contributor, SubmissionState.Committed, false, lot.itemCount, msg.sender, lot.commitment);
        emit Committed(submissionId, jobId, contributor, lot.commitment, msg.sender, fee, lot.itemCount, lot.invitation);
        if (!job.hasWork) escrow.recordWork(jobId);
        escrow.credit(address(0), fee);
        token.deposit(msg.sender, address(escrow), fee + _terms[jobId].bond);
    }

    function _admitStranger(uint256 jobId, address contributor, Lot memory lot) private {
        if (_terms[jobId].invitedOnly) revert NotInvited(jobId, contributor);
        Intake storage taken = _intakes[jobId];
        // Otherwise a sponsor that sees this transaction pending could invite itself ahead of it.
        if (taken.promisedItems > lot.promisedItems) revert MorePromised(jobId, taken.promisedItems);
        taken.hasStranger = true;
    }

    function _useInvitation(uint256 jobId, address contributor, Lot memory lot) private {
        Invitation storage entry = _invitations[jobId][lot.invitation];
        if (entry.maxItems != 0 && entry.holder == address(0)) {
            // The signature names the contributor, so it is of no use to anyone who sees it.
            bytes32 digest = _hashTypedDataV4(keccak256(abi.encode(REDEEM_TYPEHASH, jobId, contributor)));
            if (ECDSA.recover(digest, lot.redemption) != lot.invitation) revert InvalidSignature(lot.invitation);
            entry.holder = contributor;
        }
        if (entry.holder != contributor) revert NotInvited(jobId, contributor);
        uint32 room = entry.maxItems - entry.usedItems;
        if (lot.itemCount > room) revert TooManyItems(lot.itemCount, room);
        entry.usedItems += lot.itemCount;
    }

    function _takeRoom(uint256 jobId, Lot memory lot) private returns (uint256 fee) {
        Intake storage taken = _intakes[jobId];
        taken.submissions += 1;
        fee = submissionFee(jobId, taken.submissions, taken.itemCount, lot.itemCount, lot.invitation != address(0));
        taken.itemCount += lot.itemCount;
    }

    function _requireSponsor(uint256 jobId) private view {
        if (msg.sender != escrow.job(jobId).sponsor) revert NotSponsor(jobId, msg.sender);
    }

    function _hasClosed(uint256 jobId, Job memory job) private view returns (bool) {
        if (job.kind != Kind.Campaign || job.canceledAt != 0 || job.endedAt != 0) return true;
        return block.timestamp >= job.workEnd - _terms[jobId].revealSeconds;
    }

    function _commitHash(uint256 jobId, address contributor, Lot calldata lot, uint256 nonce, uint256 deadline)
        private
        pure
        returns (bytes32)
    {
        bytes memory signed = abi.encode(lot.commitment, lot.itemCount, lot.invitation, lot.promisedItems);
        return keccak256(bytes.concat(abi.encode(COMMIT_TYPEHASH, jobId, contributor), signed, abi.encode(nonce, deadline)));
    }

    function _checkReveal(uint256 jobId, string calldata cid) private view {
        (uint40 commitEnd, uint40 revealEnd) = deadlines(jobId);
        if (block.timestamp < commitEnd || block.timestamp >= revealEnd) {
            revert OutsideRevealWindow(jobId, commitEnd, revealEnd);
        }
        Bounds.checkCid(cid);
    }

    function _settleBond(uint256 submissionId, bool returned) private {
        (address payer, uint256 bond) = (_submissions[submissionId].payer, _terms[submissionId >> 32].bond);
        _submissions[submissionId].payer = address(0);
        emit BondSettled(submissionId, submissionId >> 32, payer, bond, returned);
        escrow.credit(returned ? payer : address(0), bond);
    }
}
