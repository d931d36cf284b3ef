"""The measurements of `bench.bench_overload`."""
