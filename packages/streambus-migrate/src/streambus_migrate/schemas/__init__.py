"""Copy schemas between registries that implement Confluent's REST API.

Start here: ``copier`` plans and runs the copy; ``registry`` is the HTTP client.
"""
