# Three brokers for development, without TLS or logins: docker compose -f deploy/compose.yaml up
# Containers bootstrap from broker-1:9092, and programs on the host from 127.0.0.1:19092.
name: streambus

x-broker: &broker
  build: {context: .., dockerfile: deploy/Containerfile}
  restart: unless-stopped
  stop_grace_period: 1m

x-settings: &settings
  STREAMBUS_INSECURE: "true"
  STREAMBUS_LISTEN: 0.0.0.0:9092
  STREAMBUS_LISTENERS: host://0.0.0.0:9095
  STREAMBUS_VOTERS: 1@broker-1:9092,2@broker-2:9092,3@broker-3:9092

services:
  broker-1:
    <<: *broker
    environment:
      <<: *settings
      STREAMBUS_NODE_ID: "1"
      STREAMBUS_ADVERTISE: broker-1:9092
      STREAMBUS_ADVERTISED_LISTENERS: host://127.0.0.1:19092
    ports: ["127.0.0.1:19092:9095"]
    volumes: ["data-1:/var/lib/streambus"]
  broker-2:
    <<: *broker
    environment:
      <<: *settings
      STREAMBUS_NODE_ID: "2"
      STREAMBUS_ADVERTISE: broker-2:9092
      STREAMBUS_ADVERTISED_LISTENERS: host://127.0.0.1:19093
    ports: ["127.0.0.1:19093:9095"]
    volumes: ["data-2:/var/lib/streambus"]
  broker-3:
    <<: *broker
    environment:
      <<: *settings
      STREAMBUS_NODE_ID: "3"
      STREAMBUS_ADVERTISE: broker-3:9092
      STREAMBUS_ADVERTISED_LISTENERS: host://127.0.0.1:19094
    ports: ["127.0.0.1:19094:9095"]
    volumes: ["data-3:/var/lib/streambus"]

volumes:
  data-1:
  data-2:
  data-3:
