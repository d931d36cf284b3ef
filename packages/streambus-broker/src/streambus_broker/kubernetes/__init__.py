"""A cluster's Kubernetes resources: one description, written as manifests or a Helm chart.

Start here: `documents` has the resources, `values` has the options, and `yaml_writer` writes both
forms. The chart in ``deploy/kubernetes`` is generated from this description.
"""
