"""The costs of encryption, grants and certificates."""
