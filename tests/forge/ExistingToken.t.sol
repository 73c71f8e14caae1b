// SPDX-License-Identifier: MIT
pragma solidity 0.8.28;

import {Deposits} from "../../contracts/base/Deposits.sol";
import {Stablecoin} from "./Stablecoin.sol";
import "./World.sol";

contract ExistingTokenTest is World {
    Stablecoin private _coin;

    function setUp() public override {
        _coin = new Stablecoin();
        _coin.transfer(TREASURY, _coin.totalSupply());
        token = HydraToken(address(_coin));
        super.setUp();
    }

    function test_blocked_sponsors_validators_accusers_and_challengers_delay_nobody_and_lose_nothing() public {
        uint256 id = work(openTraining());
        join(id, person(0));
        accuse(id, person(1));
        next(id);
        decide(id, 4, paying(id, STRANGER, PAY));
        appeal(id, person(2));
        address[4] memory blocked = [SPONSOR, validator(5), person(1), person(2)];
        for (uint256 i = 0; i < blocked.length; ++i) {
            _coin.setBlocked(blocked[i], true);
        }
        decide(id, 6, faulting(judging(paying(id, WORKER, PAY / 2), 0, person(0))));
        eq(claim(id, WORKER, PAY / 2), PAY / 2);
        uint96[4] memory due = [PAY / 2, 2 * FEE / 6, BOND, 5 * FEE];
        for (uint256 i = 0; i < blocked.length; ++i) {
            vm.expectRevert("account is blocklisted");
            escrow.collect(blocked[i]);
            _coin.setBlocked(blocked[i], false);
            uint256 before = token.balanceOf(blocked[i]);
            escrow.collect(blocked[i]);
            escrow.collect(blocked[i]);
            eq(token.balanceOf(blocked[i]) - before, due[i]);
        }
        eq(unowed(), 0);
    }

    function test_a_blocked_contributor_can_revoke() public {
        uint256 submission = submit(openCampaign(), WORKER);
        _coin.setBlocked(WORKER, true);
        by(WORKER);
        submissions.revoke(submission);
        require(submissions.submission(submission).state == SubmissionState.Revoked);
    }

    function test_a_fee_on_transfers_stops_deposits() public {
        _coin.setFee(1);
        fails(Deposits.InexactTransfer.selector);
        stake(Role.Trainer, WORKER, 10);
        fails(Deposits.InexactTransfer.selector);
        open(Kind.Campaign, SPONSOR);
    }
}
