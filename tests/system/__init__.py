"""Real daemons on loopback."""
