"""The measurements of ``bench_operations``."""
