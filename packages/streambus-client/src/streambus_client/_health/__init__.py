"""Cluster health: can clients write, can they read, and can the cluster lose one broker?

``assessment`` is the one pure function that decides. ``survey`` gathers its facts for a client;
brokers gather them over their own connections, for the console and the metrics.
"""
