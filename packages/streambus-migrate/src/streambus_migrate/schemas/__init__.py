"""Copy schemas between registries that implement Confluent's REST API.

Start here: ``copying`` plans and runs the copy; ``registry`` is the HTTP client.
"""
