# The guide is docs/operate/kubernetes.md. Every secret or claim that a value names must exist in the release's namespace.

image:
  repository: localhost/knot
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of the StatefulSet and of the service. The default is the release's name.
nameOverride: ""

# The secret whose entry `key` holds the cluster key. The default is the name above.
# The chart never generates a key, so no install or upgrade can replace the key that the volumes need.
clusterKeySecret: ""
# Change this only for a restore: servers with different cluster names do not replicate.
clusterName: knot

# The number of servers in each zone. Retire a server before you lower it.
replicas: 3

# Each zone is a StatefulSet called NAME-ZONE, or just NAME for the zone `main`.
# A zone can have its own `replicas`, `url`, `storage`, `resources`, `nodeSelector` and `tolerations`.
# If there are several zones, each also gets a service NAME-ZONE, which takes the zone's `serviceAnnotations`.
zones:
  - name: main

# The volume of each server. Kubernetes does not let an upgrade change these.
storage:
  size: 10Gi
  # The default is the cluster's default class.
  className: ""

resources:
  requests:
    cpu: 250m
    memory: 512Mi

# How many servers of the whole cluster an eviction, as by `kubectl drain`, may leave unavailable.
disruptionBudget:
  enabled: true
  maxUnavailable: 1

# The address that browsers and leaves use, such as https://knot.example.com. The default is the service's.
url: ""
# The domain of the web ports of spaces, such as "*.spaces.example.net".
wildcardDomain: ""
# Further names for the shared certificate. It always covers the services, `url` and `wildcardDomain`.
certificateNames: []
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# The addresses or networks that may set X-Forwarded-For, such as those of an ingress controller that terminates TLS.
trustedProxies: []

service:
  type: ClusterIP
  port: 3000
  annotations: {}
  # With a LoadBalancer or NodePort, `Local` lets the servers see the addresses of clients.
  externalTrafficPolicy: ""

# Routes the hosts of `url`, of the zones' URLs and of `wildcardDomain`.
ingress:
  enabled: false
  className: ""
  # The controller terminates TLS with this secret. Without one, it passes TLS through to the servers.
  tlsSecret: ""
  # These add to the chart's own annotations, which are those of ingress-nginx, and override them.
  annotations: {}

# Orders a certificate for the hosts of `url` and of the zones' URLs. Their port 443 must pass TLS through.
acme:
  # The URL of the authority's directory enables it.
  directory: ""
  email: ""
  # A secret whose entry `ca.crt` verifies the directory, if no public authority does.
  caSecret: ""

# `s3.url` or `claim` enables scheduled backups.
backup:
  interval: 24h
  # How many backups of each zone remain.
  keep: 7
  # A secret whose entry `passphrase` encrypts the backups.
  passphraseSecret: ""
  # A claim with the access mode ReadWriteMany, since any server can write the backup. Its path is /backups.
  claim: ""
  s3:
    # s3://BUCKET/PREFIX
    url: ""
    endpoint: ""
    region: ""
    # A secret with the entries AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    credentialsSecret: ""
    # A secret whose entry `ca.crt` verifies the endpoint, if no public authority does.
    caSecret: ""

# With `from`, an install starts no server. Instead, a job restores each zone into the volume of its first server.
restore:
  # A backup in S3 or below /backups. An S3 URL that ends in a slash stands for each zone's newest backup there.
  from: ""
  # Other backups for some zones, by the zone's name.
  zones: {}
  # The zone whose backup provides the global documents and the accounts. The default is the first zone.
  globalZone: ""

metrics:
  # Serves /metrics over plain HTTP on the pods' port 9300, which no service publishes.
  # If this is false, every client of the API can read /metrics.
  separatePort: true
  # Needs the Prometheus Operator.
  podMonitor:
    enabled: false
    labels: {}
    interval: 30s

# The scheduler spreads the servers of each zone over these node labels, where it can. Every node needs all of them.
spreadOver:
  - kubernetes.io/hostname
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""
podAnnotations: {}
podLabels: {}

podSecurityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# Any other setting of docs/reference/configuration.md, such as {name: KNOT_HISTORY, value: 7d}, and the files it needs.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
