"""The read path: consistent views, scans, cursors and key prefixes."""
