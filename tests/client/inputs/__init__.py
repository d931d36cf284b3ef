"""The readers of what users supply."""
