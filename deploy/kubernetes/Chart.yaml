# Written by `python -m tools.chart_files`; do not edit by hand.
apiVersion: v2
name: streambus
description: A cluster of StreamBus brokers.
type: application
version: 0.10.1-dev.0
appVersion: "0.10.1.dev0"
kubeVersion: ">=1.29.0-0"
