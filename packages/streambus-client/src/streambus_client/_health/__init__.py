"""Cluster health: can clients write, can they read, and can the cluster lose one broker?

``assessment`` answers these questions with one pure function. Clients gather its inputs with
``survey``. Brokers gather them over their own connections, for the console and the metrics.
"""
