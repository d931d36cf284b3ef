# The operator, with rights in its own namespace only. docs/operations/kubernetes-operator.md
apiVersion: v1
kind: ServiceAccount
metadata: {name: streambus-operator}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: streambus-operator}
rules:
  - apiGroups: [streambus.io]
    resources: [streambusclusters, streambustopics, streambususers, streambusgrants]
    verbs: [get, list, watch, patch]
  - apiGroups: [streambus.io]
    resources:
      - streambusclusters/status
      - streambustopics/status
      - streambususers/status
      - streambusgrants/status
    verbs: [patch]
  - {apiGroups: [""], resources: [configmaps, secrets, services], verbs: [get, create, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [events, pods/eviction], verbs: [create]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get, create, patch]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [get, create, patch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [get, create, patch]}
  - apiGroups: [monitoring.coreos.com]
    resources: [servicemonitors]
    verbs: [get, create, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: streambus-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: streambus-operator}
subjects: [{kind: ServiceAccount, name: streambus-operator}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: streambus-operator}
spec:
  replicas: 1
  strategy: {type: Recreate}  # two releases of the operator would undo each other's manifests
  selector:
    matchLabels: {app.kubernetes.io/name: streambus-operator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: streambus-operator}
    spec:
      serviceAccountName: streambus-operator
      securityContext:
        runAsNonRoot: true  # as the image's user, or as one that the platform assigns
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: operator
          image: streambus-operator:0.11.0
          command: [streambus-operator]
          env:  # the probe's port uses the family of this address
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports: [{name: http, containerPort: 8080}]
          livenessProbe:  # fails while the operator's watches miss changes
            httpGet: {path: /healthz, port: http}
            periodSeconds: 60
            timeoutSeconds: 30
            failureThreshold: 5
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
      volumes: [{name: tmp, emptyDir: {medium: Memory}}]
