"""Generators of source files, reference pages and deployment files."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
