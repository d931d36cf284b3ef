"""The native record batch format: header, columns and compression."""
