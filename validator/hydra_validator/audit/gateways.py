"""Division of a gateway's pay between its browsers, which come first, and itself (decision 0101)."""

from collections import Counter

from hydra_node.training.journal.payroll import MAX_PAYEES
from hydra_validator.audit.carryover import Account
from hydra_validator.rewards import split

MAX_JOB_PAYEES = 4 * MAX_PAYEES  # their leaves must fit into the result's document


def distribute(account: Account, wallet: str, earned: int, rate: int, *, last: bool, free: int) -> Counter[str]:
    """Pay out a trainer's new earnings and what was withheld before, and update `account`.

    Args:
        account: The trainer's record. Without a payroll, everything goes to `wallet`.
        wallet: The trainer's address.
        earned: Wei that it earned in this round.
        rate: Wei per sample.
        last: Whether the job ends, so that nothing is withheld.
        free: How many more payees the job admits.

    Returns:
        The wei to add, by address.
    """
    if (payroll := account.payroll) is None:
        return Counter({wallet: earned})
    funds, owed, total = int(account.withheld) + earned, Counter[str](), Counter[str]()
    for payee in payroll.payees:
        owed[payee.account] += payroll.pay(payee.released + payee.held * last, rate)
        total[payee.account] += payroll.pay(payee.released + payee.held, rate)
    paid = Counter({payee: int(wei) for payee, wei in account.payees.items()})
    newcomers = [payee for payee, _ in total.most_common() if payee not in paid]
    for payee in newcomers[max(0, min(free, MAX_PAYEES - len(paid))) :]:
        del owed[payee], total[payee]
    due = owed - paid
    payments = +Counter(dict(zip(due, split(min(funds, due.total()), list(due.values())), strict=True)))
    reserved = (total - paid).total() + (0 if last else payroll.deposit * rate)
    account.payees = {payee: str(wei) for payee, wei in (paid + payments).items()}
    payments[wallet] += max(0, funds - reserved)
    account.withheld = str(funds - payments.total())
    return payments
