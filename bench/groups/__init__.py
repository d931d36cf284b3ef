"""The costs of groups: commits, joining and leaving, coordinator failures, many groups."""
