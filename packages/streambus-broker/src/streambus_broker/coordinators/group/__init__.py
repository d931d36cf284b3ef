"""Consumer groups: membership, session expiry, partition assignment and committed offsets."""
