"""The ablation of the store whose crash test is too slow for CI."""

from raftkv.storage import store
from tests.patching import returning

no_boot_rule = returning(store, "reconcile", None)
