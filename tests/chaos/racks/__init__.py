"""The rack drill: six brokers in three racks, on a network with delay and packet loss."""
