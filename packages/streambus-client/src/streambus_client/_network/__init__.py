"""Connection state, authentication, cluster metadata, and request routing with retries."""
