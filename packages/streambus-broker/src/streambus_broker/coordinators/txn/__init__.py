"""Transactions: state, transactional IDs, markers, limits and hanging transactions."""
