// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {IERC20} from "@openzeppelin/contracts/token/ERC20/IERC20.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {EIP712} from "@openzeppelin/contracts/utils/cryptography/EIP712.sol";
import {SignatureChecker} from "@openzeppelin/contracts/utils/cryptography/SignatureChecker.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {Nonces} from "@openzeppelin/contracts/utils/Nonces.sol";
import {Bounds} from "./base/Bounds.sol";
import {Controlled} from "./base/Controlled.sol";
import {Deposits} from "./base/Deposits.sol";
import {IRegistry} from "./interfaces/IRegistry.sol";
import {Job, JobEscrow, JobTerms, Kind, State} from "./JobEscrow.sol";
import {Result} from "./Voting.sol";

/// @notice The terms of a data campaign, in addition to its `JobTerms`.
/// @param price The wei that an ordinary item earns.
/// @param maxItems The most items in one submission.
/// @param maxSubmissions The most submissions. With `maxTotalItems`, it bounds the work that validators accept.
/// @param bond The wei that each submission deposits until its data has proved available.
/// @param maxTotalItems The most items of all submissions together.
/// @param strangerFee The least fee of an uninvited submission, in wei. It makes splitting data among accounts costly.
struct CampaignTerms {
    uint96 price;
    uint32 maxItems;
    uint16 maxSubmissions;
    uint96 bond;
    uint32 maxTotalItems;
    uint96 strangerFee;
    bool invitedOnly;
}

/// @notice A submission as a contributor announces it, before it reveals where the data is.
/// @param itemCount The number of items that it must reveal.
/// @param invitation The key of the invitation that it uses; zero for a stranger, who has none.
/// @param minGuaranteed The commitment reverts unless the budget covers this many of its items.
/// @param minUnchecked For a stranger, it also reverts unless this many fit under the cap on unchecked items.
/// @param redemption For the first use of a link: its key's EIP-712 signature of `Redeem`. On a hosted network, the
/// operator's signature instead extends the invitation of the contributor's own address by `itemCount`.
/// @param commitment The result of `commitmentOf`.
struct Lot {
    bytes32 commitment;
    uint32 itemCount;
    address invitation;
    uint32 minGuaranteed;
    uint32 minUnchecked;
    bytes redemption;
}

/// @notice A sponsor's reservation of a part of the budget for one contributor, whom it vouches for. Its key is that
/// contributor's address, or the address of a link's secret.
/// @param holder The only account that may use it; zero while a link is unused.
/// @param maxItems Its holder earns at most the price of this many items, bonuses included.
/// @param freeItems The items that it has committed without a fee. Unlike `usedItems`, a withdrawal does not lower it.
struct Invitation {
    address holder;
    uint32 maxItems;
    uint32 usedItems;
    uint32 freeItems;
}

/// @notice The counts of what a campaign has received. `submissions` and `itemCount` bound the validators' work, and
/// never fall.
/// @param queuedItems The items of all invitations and uninvited submissions, which queue for the budget.
/// @param strangersItems The part of `queuedItems` that has no invitation.
/// @param unrevealed The number of submissions in the state Committed.
struct Intake {
    uint32 submissions;
    uint32 itemCount;
    uint64 queuedItems;
    uint32 strangersItems;
    uint32 unrevealed;
}

/// @notice The stage of a submission. It is Expired if it was not revealed in time, and Revoked if its contributor
/// withdrew it.
enum SubmissionState {
    None,
    Committed,
    Revealed,
    Revoked,
    Expired
}

/// @notice A submission to a campaign as the chain records it. Its data is stored elsewhere.
/// @param shown Whether it was revealed, and not revoked before the campaign closed.
/// @param revealBy The time from which it can no longer be revealed: one voting window after its commitment. On a
/// deployment with an operator, the deadline is no sooner than the campaign's close, and no later than the escrow's
/// `operatorDeadline`.
/// @param payer The account that paid the bond; zero once the bond is settled.
/// @param guaranteedItems How many of its items the budget covers, whatever others do later.
struct Submission {
    address contributor;
    SubmissionState state;
    bool shown;
    uint32 itemCount;
    uint40 revealBy;
    address payer;
    uint32 guaranteedItems;
    bytes32 commitment;
    address invitation;
}

/// @title Data submissions by commit and reveal, and the queue for a campaign's budget
/// @notice Registers the submissions to data campaigns. A contributor first commits to a hash, and reveals the data's
/// CID later, so that nobody can copy the data and claim to have been first.
/// A submission's ID is `jobId << 32 | number`, where numbers count from one in commit order.
/// @dev An invitation takes a place in the queue for the budget when it is made, and a stranger, a contributor without
/// one, when it commits. Validators pay no place more than the price of its items. Places join only at the end and
/// never grow, so the part of a place that the budget covers on arrival stays covered.
contract SubmissionRegistry is IRegistry, Controlled, EIP712, Nonces {
    using Deposits for IERC20;

    uint256 public constant MIN_CAPACITY = 64;
    /// @notice The most submissions that a campaign may allow.
    /// @dev A result's penalties have a bit for each submission, and its document has one IPFS block for all
    /// contributors' rewards.
    uint256 public constant MAX_CAPACITY = 15_000;
    /// @notice The most items that a campaign may allow.
    /// @dev Its eighth power times any reward fits in 256 bits, which `submissionFee` needs.
    uint256 public constant MAX_TOTAL_ITEMS = 2 ** 20;
    /// @dev The share of the budget that validators pay, in commit order, for strangers' items that they cannot check.
    uint256 private constant UNCHECKED_PERCENT = 50;
    /// @dev How many times over an invitation can be filled on a hosted network, where no fee protects the campaign's room.
    uint32 private constant FREE_FILLS = 2;
    uint256 private constant STRANGER_FEE_DIVISOR = 4;
    uint256 private constant PLACE_FEE_DIVISOR = 10;
    bytes32 private constant COMMIT_TYPEHASH = keccak256(
        "Commit(uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
        "uint32 minGuaranteed,uint32 minUnchecked,uint256 nonce,uint256 deadline)"
    );
    bytes32 private constant REDEEM_TYPEHASH = keccak256("Redeem(uint256 jobId,address contributor)");
    /// @dev It names the commitment, because a reorg can give a submission's ID to another one.
    bytes32 private constant REVOKE_TYPEHASH = keccak256("Revoke(uint256 jobId,bytes32 commitment)");

    IERC20 public immutable token;
    JobEscrow public immutable escrow;
    uint96 public immutable minSubmissionFee;
    uint96 public immutable maxBond;
    /// @dev Only a hosted network has an operator. Its clock runs on while nobody can reach the host.
    bool private immutable _isHosted;
    address private immutable _operator;

    mapping(uint256 => Intake) private _intakes;
    mapping(uint256 jobId => mapping(address key => Invitation)) private _invitations;
    mapping(uint256 => CampaignTerms) private _terms;
    mapping(uint256 => Submission) private _submissions;
    /// @dev The final result's penalties: bit `(number - 1) % 256` of word `(number - 1) / 256`.
    mapping(uint256 => uint256[]) private _unavailable;

    event CampaignOpened(uint256 indexed jobId, CampaignTerms terms);
    /// @param maxItems The size of the whole invitation, also if the event announces an extension.
    event Invited(uint256 indexed jobId, address indexed invitation, uint32 maxItems, bool isLink);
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
        string cid
    );
    /// @notice A contributor has withdrawn a submission.
    /// @param deferred Whether the submission is still scored, because the campaign had already closed.
    event Revoked(uint256 indexed submissionId, uint256 indexed jobId, address indexed contributor, bool deferred);
    event Expired(uint256 indexed submissionId, uint256 indexed jobId);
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
    /// @notice The invitation does not exist, or a submission uses it.
    error NotRevocable(uint256 jobId, address invitation);
    error NotGuaranteed(uint256 itemCount, uint256 guaranteed);
    error SignatureExpired(uint256 deadline);
    error InvalidSignature(address signer);
    error RevealTooLate(uint256 submissionId, uint40 revealBy);
    error WrongSubmissionState(uint256 submissionId, SubmissionState state);
    error NotContributor(uint256 submissionId, address caller);
    error CommitmentMismatch(uint256 submissionId);
    /// @notice The job has not ended, or the bond is already settled.
    error BondNotDue(uint256 submissionId);

    constructor(
        IERC20 token_,
        JobEscrow escrow_,
        uint96 minSubmissionFee_,
        uint96 maxBond_,
        // A public deployment has no operator, so zero is valid.
        // slither-disable-next-line missing-zero-check
        address operator,
        address deployer
    ) Controlled(deployer) EIP712("Hydra submissions", "1") {
        (_isHosted, _operator) = (operator != address(0), operator);
        (token, escrow, minSubmissionFee, maxBond) = (token_, escrow_, minSubmissionFee_, maxBond_);
    }

    /// @notice Open a campaign that pays for data. The caller must have approved the reward and the opening fee to the
    /// escrow.
    function openCampaign(JobTerms calldata job, CampaignTerms calldata terms_) external returns (uint256 jobId) {
        checkTerms(job, terms_);
        jobId = escrow.open(msg.sender, Kind.Campaign, job);
        _terms[jobId] = terms_;
        emit CampaignOpened(jobId, terms_);
    }

    /// @notice Invite contributors as the campaign's sponsor, each for up to `maxItems` items that the budget covers.
    /// @param isLink Whether the keys belong to links. A link serves the first account that uses it.
    function invite(uint256 jobId, address[] calldata keys, uint32 maxItems, bool isLink) external {
        _requireSponsor(jobId);
        Job memory job = escrow.job(jobId);
        if (_hasClosed(job)) revert CommitClosed(jobId);
        Bounds.check("maxItems", maxItems, 1, _terms[jobId].maxTotalItems);
        uint256 itemCount = keys.length * maxItems;
        uint256 guaranteed = _takePlace(jobId, job, itemCount);
        if (guaranteed < itemCount) revert NotGuaranteed(itemCount, guaranteed);
        for (uint256 i = 0; i < keys.length; ++i) {
            address key = keys[i];
            Bounds.check("address", uint160(key), 1, type(uint160).max);
            if (_invitations[jobId][key].maxItems != 0) revert AlreadyInvited(jobId, key);
            _invitations[jobId][key] = Invitation(isLink ? address(0) : key, maxItems, 0, 0);
            emit Invited(jobId, key, maxItems, isLink);
        }
    }

    /// @notice Revoke an unused invitation as the campaign's sponsor.
    function revokeInvitation(uint256 jobId, address invitation) external {
        _requireSponsor(jobId);
        Invitation memory entry = _invitations[jobId][invitation];
        if (entry.maxItems == 0 || entry.usedItems != 0) revert NotRevocable(jobId, invitation);
        _intakes[jobId].queuedItems -= entry.maxItems;
        delete _invitations[jobId][invitation];
        emit InvitationRevoked(jobId, invitation);
    }

    /// @notice Announce a submission by its hash, to be revealed later. The caller must have approved the bond and
    /// `submissionFee` to this contract.
    /// @param maxFee The highest submission fee that the caller accepts.
    function commit(uint256 jobId, Lot calldata lot, uint256 maxFee) external returns (uint256 submissionId) {
        return _commit(jobId, msg.sender, lot, maxFee);
    }

    /// @notice Like `commit`, on behalf of a contributor, who then needs neither ether nor tokens. The caller pays the
    /// fee and the bond.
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
        _requireSignature(contributor, _commitHash(jobId, contributor, lot, _useNonce(contributor), deadline), signature);
        return _commit(jobId, contributor, lot, maxFee);
    }

    /// @notice Publish the CID and the Merkle root of a committed submission, so that validators can fetch and score
    /// it. Anyone with the salt may call this.
    /// @dev Wait until the commitment is final, or a reorg could put a copy ahead of it.
    function reveal(uint256 submissionId, bytes32 itemsRoot, uint32 itemCount, string calldata cid, bytes32 salt) external {
        Submission storage entry = _submissions[submissionId];
        if (entry.state != SubmissionState.Committed) revert WrongSubmissionState(submissionId, entry.state);
        if (block.timestamp >= _revealBy(submissionId)) revert RevealTooLate(submissionId, _revealBy(submissionId));
        Bounds.checkCid(cid);
        (uint256 jobId, address contributor) = (submissionId >> 32, entry.contributor);
        bytes32 revealed = commitmentOf(jobId, contributor, itemsRoot, itemCount, cid, salt);
        if (revealed != entry.commitment || itemCount != entry.itemCount) revert CommitmentMismatch(submissionId);
        (entry.state, entry.shown) = (SubmissionState.Revealed, true);
        _intakes[jobId].unrevealed -= 1;
        emit Revealed(submissionId, jobId, contributor, itemsRoot, itemCount, cid);
    }

    /// @notice Cancel those of these submissions that were not revealed in time, which frees their part of the budget
    /// and burns their bonds. Anyone may call this.
    function expire(uint256[] calldata submissionIds) external {
        for (uint256 i = 0; i < submissionIds.length; ++i) {
            uint256 submissionId = submissionIds[i];
            Submission storage entry = _submissions[submissionId];
            if (entry.state != SubmissionState.Committed || block.timestamp < _revealBy(submissionId)) continue;
            emit Expired(submissionId, submissionId >> 32);
            _forfeit(submissionId, SubmissionState.Expired);
        }
    }

    /// @notice Withdraw a submission as its contributor, at any time. Before the campaign closes, this forfeits its pay
    /// and its bond.
    function revoke(uint256 submissionId) external {
        if (_submissions[submissionId].contributor != msg.sender) revert NotContributor(submissionId, msg.sender);
        _revoke(submissionId);
    }

    /// @notice Like `revoke`, on behalf of a contributor that has no ether.
    /// @param signature The contributor's EIP-712 or ERC-1271 signature of `Revoke`.
    function revokeFor(uint256 submissionId, bytes calldata signature) external {
        Submission storage entry = _submissions[submissionId];
        bytes32 hash = keccak256(abi.encode(REVOKE_TYPEHASH, submissionId >> 32, entry.commitment));
        _requireSignature(entry.contributor, hash, signature);
        _revoke(submissionId);
    }

    /// @notice After a campaign has ended, return a submission's bond, or burn it if the data was never revealed or was
    /// unavailable. Anyone may call this.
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

    /// @inheritdoc IRegistry
    function awaitsInputs(uint256 jobId) external view returns (bool) {
        Intake storage taken = _intakes[jobId];
        return taken.unrevealed != 0 && block.timestamp < _revealBy(jobId << 32 | taken.submissions);
    }

    /// @notice Revert with OutOfRange unless the deployment admits these terms.
    function checkTerms(JobTerms calldata job, CampaignTerms calldata terms_) public view {
        escrow.checkTerms(job);
        Bounds.check("price", terms_.price, 1, job.reward - job.validatorFee);
        Bounds.check("maxItems", terms_.maxItems, 1, MAX_TOTAL_ITEMS);
        Bounds.check("maxTotalItems", terms_.maxTotalItems, terms_.maxItems, MAX_TOTAL_ITEMS);
        Bounds.check("maxSubmissions", terms_.maxSubmissions, MIN_CAPACITY, MAX_CAPACITY);
        Bounds.check("bond", terms_.bond, 0, maxBond);
        uint256 maxStrangerFee = uint256(minSubmissionFee) + job.reward / STRANGER_FEE_DIVISOR;
        Bounds.check("strangerFee", terms_.strangerFee, minSubmissionFee, maxStrangerFee);
    }

    /// @notice The fee in wei that is burned for a campaign's submission `number`, if that adds `itemCount` items to
    /// `earlierItems`.
    /// @dev Using up either the submissions or the items costs more than the reward, even with invitations. The curve
    /// for items is the steeper one, because honest contributors may need half of them: that costs 1/256 of the reward.
    /// A stranger pays at least a tenth of the budget that its place can hold. Nobody can tell junk from data until the
    /// vote, so one cheap commitment could otherwise keep everybody else from a guarantee. On a hosted network an
    /// invited submission is free, and `FREE_FILLS` bounds the room that one person can waste.
    function submissionFee(uint256 jobId, uint256 number, uint256 earlierItems, uint256 itemCount, bool invited)
        public
        view
        returns (uint256 fee)
    {
        (uint256 slots, uint256 room) = (_terms[jobId].maxSubmissions, _terms[jobId].maxTotalItems);
        if (number > slots) revert CampaignFull(jobId, slots);
        if (earlierItems + itemCount > room) revert TooManyItems(itemCount, room - earlierItems);
        if (invited && _isHosted) return 0;
        uint256 reward = escrow.job(jobId).reward;
        uint256 placeFee = Math.min(itemCount * _terms[jobId].price, reward) / PLACE_FEE_DIVISOR;
        fee = invited ? minSubmissionFee : Math.max(_terms[jobId].strangerFee, placeFee);
        fee += reward * (number ** 4 - (number - 1) ** 4) / slots ** 4;
        fee += reward * ((earlierItems + itemCount) ** 8 - earlierItems ** 8) / room ** 8;
    }

    /// @notice The hash by which a contributor commits to a submission. It names the contributor, so that a copied
    /// commitment cannot be revealed.
    function commitmentOf(
        uint256 jobId,
        address contributor,
        bytes32 itemsRoot,
        uint32 itemCount,
        string calldata cid,
        bytes32 salt
    ) public view returns (bytes32) {
        bytes32 content = keccak256(abi.encode(itemsRoot, itemCount, keccak256(bytes(cid))));
        return keccak256(abi.encode(block.chainid, address(this), jobId, contributor, content, salt));
    }

    /// @notice The terms of a campaign.
    function terms(uint256 jobId) external view returns (CampaignTerms memory) {
        return _terms[jobId];
    }

    /// @notice The counts of the submissions and items that a campaign has received.
    function intake(uint256 jobId) external view returns (Intake memory) {
        return _intakes[jobId];
    }

    /// @notice The state of a submission.
    function submission(uint256 submissionId) external view returns (Submission memory) {
        return _submissions[submissionId];
    }

    function _commit(uint256 jobId, address contributor, Lot memory lot, uint256 maxFee)
        private
        returns (uint256 submissionId)
    {
        Job memory job = escrow.job(jobId);
        if (job.state != State.Active || _hasClosed(job)) revert CommitClosed(jobId);
        Bounds.check("itemCount", lot.itemCount, 1, _terms[jobId].maxItems);
        uint32 guaranteed = _admit(jobId, job, contributor, lot);
        uint256 fee = _takeRoom(jobId, lot);
        Bounds.check("submission fee", fee, 0, maxFee);
        submissionId = jobId << 32 | _intakes[jobId].submissions;
        _store(submissionId, contributor, lot, guaranteed, job.window);
        emit Committed(submissionId, jobId, contributor, lot.commitment, msg.sender, fee, lot.itemCount, lot.invitation);
        if (!job.hasWork) escrow.recordWork(jobId);
        escrow.credit(address(0), fee);
        token.deposit(msg.sender, address(escrow), fee + _terms[jobId].bond);
    }

    function _store(uint256 submissionId, address contributor, Lot memory lot, uint32 guaranteed, uint32 window) private {
        _intakes[submissionId >> 32].unrevealed += 1;
        _submissions[submissionId] = Submission({
            contributor: contributor,
            state: SubmissionState.Committed,
            shown: false,
            itemCount: lot.itemCount,
            revealBy: uint40(block.timestamp) + window,
            payer: msg.sender,
            guaranteedItems: guaranteed,
            commitment: lot.commitment,
            invitation: lot.invitation
        });
    }

    function _admit(uint256 jobId, Job memory job, address contributor, Lot memory lot) private returns (uint32 guaranteed) {
        if (lot.invitation == address(0)) {
            if (_terms[jobId].invitedOnly) revert NotInvited(jobId, contributor);
            guaranteed = uint32(_takePlace(jobId, job, lot.itemCount));
            _takeUncheckedShare(jobId, job, lot);
        } else {
            bool isVouchedFor = _isHosted && lot.invitation == contributor && lot.redemption.length != 0;
            if (isVouchedFor) _extendInvitation(jobId, job, lot);
            _useInvitation(jobId, contributor, lot);
            guaranteed = lot.itemCount;
        }
        // Otherwise a sponsor that sees this transaction pending could get ahead of it, and have the data for nothing.
        if (guaranteed < lot.minGuaranteed) revert NotGuaranteed(lot.minGuaranteed, guaranteed);
    }

    /// @dev Adds a place at the end of the queue, and returns how many of its items the budget covers.
    function _takePlace(uint256 jobId, Job memory job, uint256 itemCount) private returns (uint256) {
        uint256 free = Math.saturatingSub(_wantedItems(jobId, job), _intakes[jobId].queuedItems);
        _intakes[jobId].queuedItems += uint64(itemCount);
        return Math.min(itemCount, free);
    }

    /// @dev Only the vote shows which items are unchecked, so every stranger's item counts against the cap.
    function _takeUncheckedShare(uint256 jobId, Job memory job, Lot memory lot) private {
        uint256 cap = _wantedItems(jobId, job) * UNCHECKED_PERCENT / 100;
        uint256 covered = Math.min(lot.itemCount, Math.saturatingSub(cap, _intakes[jobId].strangersItems));
        if (covered < lot.minUnchecked) revert NotGuaranteed(lot.minUnchecked, covered);
        _intakes[jobId].strangersItems += lot.itemCount;
    }

    function _wantedItems(uint256 jobId, Job memory job) private view returns (uint256) {
        return (job.reward - job.validatorFee) / _terms[jobId].price;
    }

    function _revoke(uint256 submissionId) private {
        (Submission storage entry, uint256 jobId) = (_submissions[submissionId], submissionId >> 32);
        bool isLive = entry.state == SubmissionState.Committed || entry.state == SubmissionState.Revealed;
        if (!isLive) revert WrongSubmissionState(submissionId, entry.state);
        // Once the campaign has closed, a vote may be under way, and its inputs must not change.
        bool deferred = entry.shown && block.timestamp >= escrow.workEndOf(jobId);
        emit Revoked(submissionId, jobId, entry.contributor, deferred);
        if (deferred) entry.state = SubmissionState.Revoked;
        else _forfeit(submissionId, SubmissionState.Revoked);
    }

    /// @dev The bond burns even after a reveal, because only the vote could have shown that there was any data.
    function _forfeit(uint256 submissionId, SubmissionState state) private {
        (Submission storage entry, uint256 jobId) = (_submissions[submissionId], submissionId >> 32);
        if (entry.state == SubmissionState.Committed) _intakes[jobId].unrevealed -= 1;
        (entry.state, entry.shown) = (state, false);
        if (entry.invitation == address(0)) {
            _intakes[jobId].queuedItems -= entry.itemCount;
            _intakes[jobId].strangersItems -= entry.itemCount;
        } else {
            _invitations[jobId][entry.invitation].usedItems -= entry.itemCount;
        }
        if (entry.payer != address(0)) _settleBond(submissionId, false);
    }

    /// @dev A host admits people whom no sponsor could invite in advance. The extension takes a new place at the end of the
    /// queue, and only if the budget covers it. So every earlier place is covered too, and their order does not matter.
    function _extendInvitation(uint256 jobId, Job memory job, Lot memory lot) private {
        _requireRedemption(jobId, lot.invitation, lot.redemption, _operator);
        uint256 guaranteed = _takePlace(jobId, job, lot.itemCount);
        if (guaranteed < lot.itemCount) revert NotGuaranteed(lot.itemCount, guaranteed);
        Invitation storage entry = _invitations[jobId][lot.invitation];
        if (entry.holder == address(0)) entry.holder = lot.invitation;
        entry.maxItems += lot.itemCount;
        emit Invited(jobId, lot.invitation, entry.maxItems, false);
    }

    /// @dev The signature names the contributor, so it is of no use to anyone who sees it.
    function _requireRedemption(uint256 jobId, address contributor, bytes memory signature, address signer) private view {
        bytes32 digest = _hashTypedDataV4(keccak256(abi.encode(REDEEM_TYPEHASH, jobId, contributor)));
        if (ECDSA.recover(digest, signature) != signer) revert InvalidSignature(signer);
    }

    function _useInvitation(uint256 jobId, address contributor, Lot memory lot) private {
        Invitation storage entry = _invitations[jobId][lot.invitation];
        if (entry.maxItems != 0 && entry.holder == address(0)) {
            _requireRedemption(jobId, contributor, lot.redemption, lot.invitation);
            entry.holder = contributor;
        }
        if (entry.holder != contributor) revert NotInvited(jobId, contributor);
        uint32 room = entry.maxItems - entry.usedItems;
        if (lot.itemCount > room) revert TooManyItems(lot.itemCount, room);
        entry.usedItems += lot.itemCount;
        if (!_isHosted) return;
        uint32 freeRoom = FREE_FILLS * entry.maxItems - entry.freeItems;
        if (lot.itemCount > freeRoom) revert TooManyItems(lot.itemCount, freeRoom);
        entry.freeItems += lot.itemCount;
    }

    /// @dev Counts a submission and its items against the campaign's capacity, and returns its fee.
    function _takeRoom(uint256 jobId, Lot memory lot) private returns (uint256 fee) {
        Intake storage taken = _intakes[jobId];
        taken.submissions += 1;
        fee = submissionFee(jobId, taken.submissions, taken.itemCount, lot.itemCount, lot.invitation != address(0));
        taken.itemCount += lot.itemCount;
    }

    /// @dev On a hosted network, a commitment lasts until the campaign closes, so that a night without a connection costs
    /// its contributor nothing. The operator's notice ends reveals too. Otherwise a hostile sponsor could choose a long
    /// window, commit without revealing, and so hold back everybody's pay and bonds.
    function _revealBy(uint256 submissionId) private view returns (uint40 deadline) {
        deadline = _submissions[submissionId].revealBy;
        if (!_isHosted) return deadline;
        uint256 jobId = submissionId >> 32;
        deadline = uint40(Math.max(deadline, escrow.workEndOf(jobId)));
        uint40 operatorDeadline = escrow.operatorDeadline(jobId);
        if (operatorDeadline != 0 && operatorDeadline < deadline) deadline = operatorDeadline;
    }

    function _requireSponsor(uint256 jobId) private view {
        if (msg.sender != escrow.job(jobId).sponsor) revert NotSponsor(jobId, msg.sender);
    }

    function _requireSignature(address signer, bytes32 hash, bytes calldata signature) private view {
        if (!SignatureChecker.isValidSignatureNow(signer, _hashTypedDataV4(hash), signature)) revert InvalidSignature(signer);
    }

    function _hasClosed(Job memory job) private view returns (bool) {
        return job.kind != Kind.Campaign || job.endedAt != 0 || block.timestamp >= job.workEnd;
    }

    function _commitHash(uint256 jobId, address contributor, Lot calldata lot, uint256 nonce, uint256 deadline)
        private
        pure
        returns (bytes32)
    {
        bytes memory signed = abi.encode(lot.commitment, lot.itemCount, lot.invitation, lot.minGuaranteed, lot.minUnchecked);
        return keccak256(bytes.concat(abi.encode(COMMIT_TYPEHASH, jobId, contributor), signed, abi.encode(nonce, deadline)));
    }

    function _settleBond(uint256 submissionId, bool returned) private {
        (address payer, uint256 bond) = (_submissions[submissionId].payer, _terms[submissionId >> 32].bond);
        _submissions[submissionId].payer = address(0);
        emit BondSettled(submissionId, submissionId >> 32, payer, bond, returned);
        escrow.credit(returned ? payer : address(0), bond);
    }
}
