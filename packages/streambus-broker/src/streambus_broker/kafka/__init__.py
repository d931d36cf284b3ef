"""The Kafka listener: translates Kafka requests into native requests, and the responses back.

Start with `connection`: it reads frames and keeps the order of responses. `table` lists the
supported APIs and versions. Each other module translates a family of APIs. Access rules and
handlers are shared with native clients. Loaded on first use: see `frontend`.
"""
