"""The scenarios of MIT 6.5840, re-made as named tests with their limits, simulated and on real processes."""
