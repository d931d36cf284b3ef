"""One scenario for each guarantee, on every route; see docs/testing/guarantees.md."""
