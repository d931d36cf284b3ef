"""This broker's partition replicas: appends, replication, the ISR and the high watermark."""
