"""The key of the first prefunded account of a chain that was launched with the default mnemonic."""

from hydra_node.devnet.accounts import dev_accounts
from hydra_node.devnet.chains import DEV_MNEMONIC

DEPLOYER_KEY = bytes(dev_accounts(DEV_MNEMONIC, 1)[0].key)
