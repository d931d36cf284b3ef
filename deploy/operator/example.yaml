# An encrypted cluster of three brokers, a topic, and a user who may use that topic.
apiVersion: streambus.io/v1alpha1
kind: StreamBusCluster
metadata: {name: bus}
spec:
  image: streambus:0.11.0
  replicas: 3
  storage: 20Gi
  clusterSettings:
    replication_throttle_bytes_per_s: 50MiB
---
apiVersion: streambus.io/v1alpha1
kind: StreamBusTopic
metadata: {name: orders}
spec:
  cluster: bus
  partitions: 4
  replicationFactor: 3
  config: {retention_ms: 30d}
---
apiVersion: streambus.io/v1alpha1
kind: StreamBusUser
metadata: {name: shop}
spec: {cluster: bus}
---
apiVersion: streambus.io/v1alpha1
kind: StreamBusGrant
metadata: {name: shop-orders}
spec:
  cluster: bus
  to: shop
  rights: [write orders, read orders, "read group:billing"]
