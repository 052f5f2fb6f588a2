"""The scenarios of MIT 6.5840, re-made as named tests with their limits, simulated and on real processes."""

import pytest

pytest.register_assert_rewrite(*(f"{__name__}.{name}_scenarios" for name in ("controller", "kvraft", "kvsrv", "rsm")))
