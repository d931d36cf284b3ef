"""The Kubernetes operator: reconciles clusters, topics, users and grants with their resources.

Start here: `planning` decides a cluster's next step, and is pure. `observing` gathers its input,
and `clusters` carries the step out. `topics`, `users` and `grants` reconcile the other resources.
`handlers` tells kopf when to call them, and `definitions` declares the resources.

Every pass reads Kubernetes and the brokers again, and keeps no decision in memory. So the operator
may be killed at any moment, and brokers never need it to serve.
"""
