"""Where clients send secrets, and where they restore protected data."""
