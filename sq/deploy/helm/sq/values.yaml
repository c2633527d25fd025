# The number of brokers. Change it with `helm upgrade`, which drains a broker before it removes the pod.
replicas: 3

# Objects are named RELEASE-sq, or RELEASE if that has the word sq. nameOverride replaces sq, also in the label
# app.kubernetes.io/name, and fullnameOverride replaces the whole name. Neither can change after the installation.
nameOverride: ""
fullnameOverride: ""

image:
  # An image built from sq/deploy/Containerfile, in a registry that the nodes can reach.
  repository: sq
  # Defaults to the chart's appVersion.
  tag: ""
  # sha256: and 64 hex digits. It replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# A Secret that you create. Defaults to the name of the StatefulSet. Its keys are:
#   cluster-secret   At least 16 bytes, with which brokers recognize each other. To change it, see clusterSecret.
#   admin-password   The password of the super user `admin`, also for the console. After changing it, run
#                    `kubectl rollout restart statefulset/sq`.
#   NAME-password    The password of each of auth.users, and of `prometheus` if metrics.enabled is true. Add it first:
#     kubectl patch secret sq --patch-file <(printf '{"stringData":{"NAME-password":"%s"}}' "$(openssl rand -hex 16)")
secretName: ""

# These change the cluster secret without downtime. See "Change the cluster secret" in sq/docs/kubernetes.md.
clusterSecret:
  # The key of the Secret that holds it.
  key: cluster-secret
  # The key of another secret that brokers accept. It needs an image of version 0.1.4 or later.
  previousKey: ""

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

# Topics to create. Every install and upgrade applies their settings, and adds partitions up to their count. The chart never
# deletes a topic, or resets a setting that you remove here.
topics: []
# - name: orders
#   partitions: 6
#   replicationFactor: 3
#   config: {retention.ms: 30d}

tls:
  # A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. It encrypts the client, peer and HTTP ports,
  # and brokers pick up a renewal by themselves. The certificate must allow serverAuth and clientAuth, and name
  # NAME.NAMESPACE.svc.cluster.local and *.NAME-brokers.NAMESPACE.svc.cluster.local, where NAME is the StatefulSet's.
  # It must also name the hosts of `external`.
  # To turn TLS on or off later, upgrade with --no-hooks and then delete all pods together.
  secretName: ""
  # If that Secret has no ca.crt, name another Secret or a ConfigMap with the CA's certificate.
  caSecretName: ""
  caConfigMapName: ""
  # The key of the CA's certificate. With tls.crt, the brokers trust their own certificate and its chain, and need no
  # other object. Unless that chain has the issuer, a renewal then fails new connections until every pod has received it.
  caKey: ca.crt

# Access from outside Kubernetes, through one Service for each broker and one to bootstrap from. It needs
# auth.enabled and tls.secretName.
external:
  # LoadBalancer, NodePort, or "" for none.
  type: ""
  # Each broker advertises POD.DOMAIN, and clients bootstrap from NAME.DOMAIN. The Services ask ExternalDNS for these names.
  domain: ""
  # Values for single brokers, in the order of the pods. Adding or changing a host restarts the brokers.
  brokers: []
  # - {host: 203.0.113.10, loadBalancerIP: 203.0.113.10, annotations: {}}
  # For every Service.
  annotations: {}
  # Local keeps the clients' addresses for ACLs and connection limits, but only a broker's own node then leads to it.
  trafficPolicy: Cluster

  # For LoadBalancer.
  port: 9094
  loadBalancerClass: ""
  # The CIDR blocks that may connect. Empty allows everyone.
  sourceRanges: []

  # For NodePort. Clients bootstrap from this port, and pod N has this port + 1 + N.
  firstNodePort: 30094
  # A host that leads to the nodes, for all brokers. Without it, set `domain`, or a host for every broker.
  host: ""

# Tiered storage and continuous backup.
bucket:
  # Such as s3://my-bucket/sq, az://my-container/sq or gs://my-bucket/sq.
  url: ""
  # Only for a server other than the cloud's own.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, with AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY,
  # or with GOOGLE_SERVICE_ACCOUNT_KEY. Leave it empty to use a workload identity, which serviceAccountAnnotations names.
  # Azure then also needs AZURE_STORAGE_ACCOUNT_NAME in env, and azure.workload.identity/use: "true" in podLabels.
  secretName: ""
  # A Secret with ca.crt, for a server with a private CA.
  caSecretName: ""

# Other keys of sq/docs/configuration.md. They appear on the command line, so they must hold no secret.
config: {}
#  topic.retention.ms: 3d
#  auto_create_topics: false

# Each broker's volume. The chart never deletes one. To change `storage` or `journal`, see sq/docs/kubernetes.md.
storage:
  size: 50Gi
  # Defaults to the cluster's default class. It should bind with WaitForFirstConsumer, so that zones stay balanced.
  className: ""

# A second volume for each broker's journal. It must be as durable as the first.
journal:
  # Such as 5Gi. Empty keeps the journal on the first volume.
  size: ""
  className: ""

# A broker divides its memory limit among its pools, which also limits its partitions and connections. Under load it can
# use all of it, so request as much in production. See sq/docs/production.md.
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
# With `nodes: preferred` the chart runs on one node, whose failure then takes every replica.
spread:
  nodes: required
  zones: preferred

# How long a pod that is told to stop waits until the cluster can do without it. After that it stops regardless.
# The check before an upgrade waits as long, and then refuses the upgrade.
safeToStopSeconds: 120

# With OnDelete, an upgrade restarts no pod, so it may run while a broker is down. A pod changes when you delete it.
updateStrategy: RollingUpdate

# Lets a node drain evict only one broker at a time.
disruptionBudget:
  enabled: true

# The Jobs that check the cluster before an upgrade, drain and decommission brokers, and create users and topics.
hooks:
  # Restart the brokers even while one is down, which can make the cluster unavailable.
  skipCheck: false
  # Drain before pods are removed. A tool that uses `helm template`, as Argo CD does, runs this Job before every sync,
  # and it fails unless the cluster is up. There, set it to false except in a sync that lowers `replicas`.
  drain: true
  # How long a Job may take. Give Helm a --timeout that is at least as long.
  timeoutSeconds: 3600
  # For the Jobs' pods, such as to keep out a sidecar that never exits.
  podAnnotations: {}
  podLabels: {}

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
  # The same for the port of `external`. With the trafficPolicy Cluster, its connections come from the nodes.
  externalClients: []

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
# The brokers get it in addition to `spread`. The Jobs get only its nodeAffinity.
affinity: {}

# These apply to the brokers.
serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
# Such as {name: SQ_LOG_FORMAT, value: json}.
env: []
# As in a pod's `volumes` and a container's `volumeMounts`.
extraVolumes: []
extraVolumeMounts: []
