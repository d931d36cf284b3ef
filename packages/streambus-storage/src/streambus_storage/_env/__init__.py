"""Operating system interfaces: files, locks, threads, clocks and process lifecycle."""
