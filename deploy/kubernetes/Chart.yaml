# Written by `python -m tools.chart_files`; do not edit by hand.
apiVersion: v2
name: streambus
description: A cluster of StreamBus brokers.
type: application
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.29.0-0"
