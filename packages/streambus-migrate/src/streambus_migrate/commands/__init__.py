"""The subcommands of ``streambus-migrate``."""
