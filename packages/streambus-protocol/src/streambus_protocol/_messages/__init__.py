"""The request and response types of each API, and the table of APIs."""
