"""Chart and operator on a real control plane: ``hatch run kubernetes:cluster``, as root.

`control_plane` starts Kubernetes' own programs. `nodes` and `container` stand in for kubelet, DNS
and storage driver. Everything runs in a network namespace that reaches nothing outside.
"""
