# The number of brokers. Change it with `helm upgrade`, which drains a broker before it removes the pod.
replicas: 3

image:
  # An image built from sq/deploy/Containerfile, in a registry that the nodes can reach.
  repository: sq
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# A Secret that you create. Defaults to the name of the StatefulSet. Its keys are:
#   cluster-secret   At least 16 bytes, with which brokers recognize each other. To change it, delete all pods together.
#   admin-password   The password of the super user `admin`, also for the console. After changing it, run
#                    `kubectl rollout restart statefulset/sq`.
#   NAME-password    The password of each of auth.users, and of `prometheus` if metrics.enabled is true. Add it first:
#     kubectl patch secret sq --patch-file <(printf '{"stringData":{"NAME-password":"%s"}}' "$(openssl rand -hex 16)")
secretName: ""

auth:
  # Require a SASL login, and deny what no ACL allows. Choose this at installation.
  enabled: true
  # Users to create. Every install and upgrade sets their passwords, which makes their clients reconnect, and adds
  # their ACLs. To take a user or an ACL away, remove it here and run `sq user delete` or `sq acl remove`.
  users: []
  # - name: checkout
  #   # Each entry holds the flags of one `sq acl add`.
  #   acls:
  #     - [--producer, --topic, orders]
  #     - [--consumer, --topic, orders, --group, checkout]

tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. It encrypts the client, peer and HTTP ports,
  # and brokers pick up a renewal by themselves. The certificate must allow serverAuth and clientAuth, and name
  # NAME.NAMESPACE.svc.cluster.local and *.NAME-brokers.NAMESPACE.svc.cluster.local, where NAME is the StatefulSet's.
  # To turn TLS on or off later, upgrade with --no-hooks and then delete all pods together.
  secretName: ""

# Tiered storage and continuous backup.
bucket:
  # Such as s3://my-bucket/sq.
  url: ""
  # Only for a server other than AWS.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Leave it empty to use the service account's role.
  secretName: ""
  # A Secret with ca.crt, for a server with a private CA.
  caSecretName: ""

# Other keys of sq/docs/configuration.md. They appear on the command line, so they must hold no secret.
config: {}
#  topic.retention.ms: 3d
#  auto_create_topics: false

# Each broker's volume. The chart never deletes one, and Kubernetes does not let an upgrade change these values.
storage:
  size: 50Gi
  # Defaults to the cluster's default class. It should bind with WaitForFirstConsumer, so that zones stay balanced.
  className: ""

# A broker divides its memory limit among its pools, which also limits its partitions and connections. Under load it can
# use all of it, so request as much in production. See sq/docs/sizing.md.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 4Gi

rack:
  # The pod label that names the broker's rack, or "" for none. Kubernetes copies this one from the node since
  # version 1.35. A pod without it has no rack, and replicas are then spread over brokers without regard to zones.
  label: topology.kubernetes.io/zone

# Whether brokers must run on different nodes and evenly across zones: required, preferred or none.
# `preferred` lets the chart run on one node. Use `required` in production.
spread:
  nodes: preferred
  zones: preferred

# How long a pod that is told to stop waits until the cluster can do without it. After that it stops regardless.
safeToStopSeconds: 120

# Lets a node drain evict only one broker at a time.
disruptionBudget:
  enabled: true

# The Jobs that drain and decommission brokers and create users.
hooks:
  # Drain before pods are removed. A tool that uses `helm template`, as Argo CD does, runs this Job before every sync,
  # and it fails unless the cluster is up. There, set it to false except in a sync that lowers `replicas`.
  drain: true
  # How long a Job may take. Give Helm a --timeout that is at least as long.
  timeoutSeconds: 3600

# Run `sleep` in place of the brokers, so that `kubectl exec` can run `sq cluster recover-quorum` or `sq restore` on the
# data directory, /var/lib/sq/data. To turn it on or off, upgrade with --no-hooks and then delete all pods together.
maintenance: false

metrics:
  # Create the user `prometheus`, who may read /metrics on the port named http.
  enabled: false
  # Also create a PodMonitor for the Prometheus Operator, with these labels.
  podMonitor: false
  podMonitorLabels: {}

# Closes the peer port to everything but the brokers.
networkPolicy:
  enabled: true
  # Who may reach the client and HTTP ports, as the `from` list of a NetworkPolicy. Empty allows everyone.
  clients: []

clusterDomain: cluster.local
# Use "[::]" in an IPv6 cluster.
listenHost: 0.0.0.0

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise every start would change the mode of every file.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# These apply to the brokers and the Jobs.
nodeSelector: {}
tolerations: []

# These apply to the brokers.
serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
# Such as {name: SQ_LOG_FORMAT, value: json}.
env: []
