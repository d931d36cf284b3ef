# Written by `python -m tools.chart_files`; do not edit by hand.

# Built by `podman build -t IMAGE -f deploy/Containerfile .`
image: "streambus:0.11.0"

# When a node pulls the image.
imagePullPolicy: "IfNotPresent"

# Credentials for the image's registry: [{name: SECRET}].
imagePullSecrets: []

# Number of pods, at least `voters`. Remove brokers before lowering.
replicas: 3

# Number of voters. To raise it, first raise `replicas` on its own.
voters: 3

# Broker processes in each pod, one per core; by default one. Once set, keep it set.
processes: null

# Settings of the brokers, as lines of TOML.
settings: ""

# Listen on [::], for pods whose first or only address is IPv6.
ipv6: false

# Serve Kafka clients on port 9094.
kafka: false

# HOST:PORT of each pod for Kafka clients; {ordinal} is its number. Default: pod DNS.
kafkaAdvertise: ""

# Outside HOST:PORT of each pod, for a listener on port 9095; {ordinal} is its number.
externalAdvertise: ""

# Secret with ca.crt and ca.key. Without it there is no encryption and no login.
securitySecret: ""

# Open volumes that have run with securitySecret to every client.
insecure: false

# Sources of environment variables, such as credentials for a bucket.
envFrom: []

# Further environment variables of the brokers.
extraEnv: []

# Further volumes of the brokers' pods.
extraVolumes: []

# Where the brokers mount `extraVolumes`.
extraVolumeMounts: []

# Secret that is mounted at /etc/streambus/files, for key files.
filesSecret: ""

# Secret whose stores.toml has the options of each bucket.
storesSecret: ""

# ReadWriteMany claim, mounted at /mnt/tier, for tiering to a folder.
tierClaim: ""

# Service account of the pods, for a workload identity.
serviceAccount: "default"

# Mount the account's token, to read the OAuth keys of Kubernetes' API server.
serviceAccountToken: false

# User and group ID of the brokers.
runAsUser: 10001

# Ignore runAsUser, and let the platform assign the IDs, as OpenShift requires.
assignedUser: false

# Size of each pod's volume. To raise it, enlarge the claims first.
storage: "20Gi"

# Storage class of the volumes; null for the default class.
storageClass: null

# CPU and memory of each pod, for all of its processes together.
resources: {"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"memory": "2Gi"}}

# Nodes that brokers may run on.
nodeSelector: {}

# Affinity of the pods, for example to forbid two brokers on one node.
affinity: {}

# Taints that the brokers tolerate.
tolerations: []

# Priority class of all pods.
priorityClassName: ""

# Annotations of the brokers' pods.
podAnnotations: {}

# Labels of the brokers' pods. The chart's own take precedence.
podLabels: {}

# Labels of all resources and pods, except the volume claims.
commonLabels: {}

# Annotations of all resources, except pods and volume claims.
commonAnnotations: {}

# Annotations of the Service at which clients begin.
serviceAnnotations: {}

# NetworkPolicy peers that may reach the brokers; [] for everybody.
clients: []

# NetworkPolicy peers that may reach the HTTP port; [] for everybody.
monitors: []

# Open the HTTP port to `clients` for the schema registry.
schemaRegistry: false

# Have the Prometheus operator scrape metrics. Needs its CRDs.
serviceMonitor: false

# Labels by which Prometheus selects the ServiceMonitors.
serviceMonitorLabels: {}

# Secret with the username and password of Prometheus. Needed with securitySecret.
serviceMonitorSecret: ""

# Name the cluster RELEASE-THIS, as a subchart needs. Never change it afterwards.
nameOverride: ""

# The cluster's whole name; by default the release's. Never change it afterwards.
fullnameOverride: ""

# Create the account that `serviceAccount` names.
createServiceAccount: false

# Annotations of the created service account.
serviceAccountAnnotations: {}

# Let Helm upgrade although that may stop a broker that the cluster needs.
forceRollout: false

# The file for `streambus connect run`, as lines of TOML.
connectors: ""

# Connector pods. Further pods add failover and sink capacity.
connectorReplicas: 1

# Secret with the files of the connectors' client profile. Needed with securitySecret.
connectorProfileSecret: ""

# Sources of the variables that `connectors` refers to.
connectorEnvFrom: []

# Secret that the connectors find at /etc/streambus/files.
connectorFilesSecret: ""

# Claim that the connectors find at /mnt/data, for local files.
connectorClaim: ""

# Service account of the connector pods.
connectorServiceAccount: "default"

# Labels of the connector pods.
connectorPodLabels: {}

# Annotations of the connector pods.
connectorPodAnnotations: {}

# CPU and memory of each connector pod, for all of its tasks together.
connectorResources: {"requests": {"cpu": "250m", "memory": "512Mi"}, "limits": {"memory": "2Gi"}}
