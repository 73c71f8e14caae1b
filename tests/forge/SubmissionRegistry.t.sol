// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import "./World.sol";

contract SubmissionRegistryTest is World {
    uint256 private constant ID = 1;
    uint256 private constant FIRST = ID << 32 | 1;

    function setUp() public override {
        super.setUp();
        campaignTerms.maxSubmissions = 300;
        submit(openCampaign(), WORKER);
    }

    function test_bounds_of_terms() public {
        eq(submissions.terms(ID).maxSubmissions, 300);
        submissions.checkTerms(offer, CampaignTerms(DURATION - WINDOW, 1, 4096, 100 ether, 1, 0.1 ether, false));
        _invalid(WINDOW - 1, 1, 64, 0);
        _invalid(DURATION - WINDOW + 1, 1, 64, 0);
        _invalid(WINDOW, 0, 64, 0);
        _invalid(WINDOW, 1, 63, 0);
        _invalid(WINDOW, 1, 4097, 0);
        _invalid(WINDOW, 1, 64, 100 ether + 1);
    }

    function test_commitments_need_an_open_campaign() public {
        _closed(open(Kind.Campaign, SPONSOR));
        _closed(openTraining());
        _reachReveal();
        _closed(ID);
    }

    function test_cancellation_closes_commitments_and_keeps_the_schedule() public {
        cancel(ID, SPONSOR);
        _closed(ID);
        eq(jobOf(ID).workEnd, jobOf(ID).startedAt + DURATION);
    }

    function test_fees() public {
        eq(FUNDS - balance(WORKER), SUBMISSION_BOND + 0.1 ether + REWARD / 300 ** 4);
        outOfRange();
        submissions.commit(ID, lotOf(SALT), 0.1 ether);
        fails(SubmissionRegistry.CampaignFull.selector);
        submissions.submissionFee(ID, 301, 0, 1, false);
    }

    function test_a_relayer_pays_for_a_contributor_without_tokens() public {
        uint256 deadline = block.timestamp;
        fails(SubmissionRegistry.SignatureExpired.selector);
        _relay(99, deadline - 1);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _relay(98, deadline);
        _relay(99, deadline);
        fails(SubmissionRegistry.InvalidSignature.selector);
        _relay(99, deadline);
        _revoke(FIRST + 1, person(99));
        eq(balance(STRANGER), FUNDS - submissions.submissionFee(ID, 2, 1, 1, false));
    }

    function test_invalid_reveals() public {
        bytes32 commitment = submissions.commitmentOf(ID, WORKER, SALT, 1, CID, SALT, SALT, SALT);
        require(submissions.submission(FIRST).commitment == commitment);
        by(STRANGER);
        submissions.commit(ID, lotOf(commitmentBy(ID, WORKER)), FUNDS);
        fails(SubmissionRegistry.OutsideRevealWindow.selector);
        show(FIRST);
        _reachReveal();
        fails(SubmissionRegistry.CommitmentMismatch.selector);
        show(FIRST + 1);
        for (uint256 i = 0; i < 3; ++i) {
            outOfRange();
            submissions.reveal(FIRST, SALT, [0, 2, 1][i], i == 2 ? "" : CID, SALT, SALT, SALT);
        }
        show(FIRST);
        fails(SubmissionRegistry.WrongSubmissionState.selector);
        show(FIRST);
        skip(WINDOW);
        fails(SubmissionRegistry.OutsideRevealWindow.selector);
        show(FIRST + 1);
    }

    function test_only_the_contributor_revokes_and_only_once() public {
        fails(SubmissionRegistry.NotContributor.selector);
        _revoke(FIRST, STRANGER);
        _revoke(FIRST, WORKER);
        fails(SubmissionRegistry.WrongSubmissionState.selector);
        _revoke(FIRST, WORKER);
    }

    function test_bonds_return_for_data_that_was_revealed_and_served() public {
        for (uint256 i = 1; i < 258; ++i) {
            submit(ID, WORKER);
        }
        _reachReveal();
        for (uint256 i = 1; i < 258; ++i) {
            show(FIRST + i);
        }
        _revoke(FIRST + 2, WORKER);
        next(ID);
        _revoke(FIRST + 3, WORKER);
        Ballot memory ballot = paying(ID, WORKER, PAY);
        ballot.result.penalties = new uint256[](2);
        ballot.result.penalties[1] = 2;
        decide(ID, 6, ballot);
        fails(SubmissionRegistry.BondNotDue.selector);
        submissions.settleBond(FIRST);
        next(ID);
        require(!_returned(0) && !_returned(2) && !_returned(257));
        require(_returned(1) && _returned(3) && _returned(256));
        eq(unowed() - escrow.ledger(1).total, 252 * SUBMISSION_BOND);
        fails(SubmissionRegistry.BondNotDue.selector);
        submissions.settleBond(FIRST + 1);
    }

    function _invalid(uint32 revealSeconds, uint32 items, uint16 capacity, uint96 bond) private {
        campaignTerms = CampaignTerms(revealSeconds, items, capacity, bond, 1, 0.1 ether, false);
        outOfRange();
        open(Kind.Campaign, SPONSOR);
    }

    function _closed(uint256 id) private {
        fails(SubmissionRegistry.CommitClosed.selector);
        submit(id, WORKER);
    }

    function _reachReveal() private {
        (uint40 commitEnd,) = submissions.deadlines(ID);
        eq(commitEnd, jobOf(ID).workEnd - WINDOW);
        reach(commitEnd);
    }

    function _relay(uint256 signer, uint256 deadline) private {
        bytes32 hash = keccak256(
            "Commit(uint256 jobId,address contributor,bytes32 commitment,uint32 itemCount,address invitation,"
            "uint64 promisedItems,uint256 nonce,uint256 deadline)"
        );
        hash = keccak256(abi.encode(hash, ID, person(99), SALT, 1, address(0), 0, 0, deadline));
        bytes memory signed = signature(signer, "Hydra submissions", address(submissions), hash);
        by(STRANGER);
        submissions.commitFor(ID, person(99), lotOf(SALT), FUNDS, deadline, signed);
    }

    function _revoke(uint256 submissionId, address who) private {
        by(who);
        submissions.revoke(submissionId);
    }

    function _returned(uint256 index) private returns (bool) {
        uint256 before = balance(WORKER);
        submissions.settleBond(FIRST + index);
        return balance(WORKER) == before + SUBMISSION_BOND;
    }
}
