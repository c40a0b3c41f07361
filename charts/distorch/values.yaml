# The only required value is one kind of node in `agents`.

# For the `condition` of a parent chart that has this one as a dependency.
enabled: true
# Values that a parent chart shares with its dependencies. Other keys are ignored.
#
# imageRegistry      the default of image.mirror
# imagePullSecrets   further pull secrets, as [NAME] or [{name: NAME}]
global: {}
# The prefix of all objects' names, written as NAME on this page. Empty: the release's name.
# Choose it before you install, because the volume claims and the CA are found by name.
fullnameOverride: ""
# Labels of all objects and pods.
commonLabels: {}
# Labels of all pods, including those of jobs.
podLabels: {}
# Annotations of all pods, including those of jobs, such as {sidecar.istio.io/inject: "false"}
podAnnotations: {}
# Annotations of the service accounts of coordinators, agents and commands, as a cloud's workload identity needs them.
serviceAccountAnnotations: {}

# distorch's container image, for amd64 and arm64.
image:
  # The registry and the path within it. The default finds an image that was imported on the node.
  registry: localhost
  # The image's name in the registry.
  repository: distorch
  # Empty: the chart's appVersion.
  tag: ""
  # A digest (sha256:...), which overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # A private registry that has all images of the chart, such as registry.example.com/ai.
  # The images keep their names there, such as distorch and pytorch/pytorch.
  # Empty: global.imageRegistry. `none` ignores that value.
  mirror: ""
  # On nodes with GPUs distorch runs in an image that has Python with PyTorch.
  # agents.KIND.image names another one.
  pytorch:
    # For CUDA.
    nvidia: pytorch/pytorch:2.10.0-cuda12.8-cudnn9-runtime
    # For ROCm.
    amd: rocm/pytorch:rocm7.2_ubuntu24.04_py3.12_pytorch_release_2.10.0
# Pull secrets for the registry: [{name: NAME}]
imagePullSecrets: []

# The coordinators. Each one serves clients, and one of them leads. The chart's jobs share their
# nodeSelector, tolerations, priorityClassName, schedulerName and podSecurityContext.
coordinator:
  # Use 1, or 3 to survive the loss of one, or 5 to survive the loss of two.
  replicas: 1
  # A volume claim holds each coordinator's identity and its copy of the cluster's state.
  storage:
    # Size of each volume claim. It also caches the weights that ComfyUI uploads, so a MODEL of 24 GB needs 40Gi.
    # Empty: 40Gi for a new release, and the present size in an upgrade. Where Helm cannot read the cluster, as in Argo CD, it is 10Gi.
    size: ""
    # Empty: the cluster's default storage class.
    className: ""
  # Resource requests and limits of the container. A default request is lowered to a smaller limit
  # of yours, and a default limit is raised to a larger request.
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}
  # How long a terminating coordinator may take to finish its requests, in seconds.
  graceSeconds: 60
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Annotations of the pods.
  annotations: {}
  # Environment variables of docs/reference/configuration.md, such as DISTORCH_LOG_LEVEL: debug.
  # A value may also be {valueFrom: {secretKeyRef: {name: NAME, key: KEY}}}.
  env: {}
  # Secrets and ConfigMaps whose keys all become variables: [{secretRef: {name: NAME}}]. They do not
  # override `env` or the chart's own variables.
  envFrom: []
  # Labels of the pods.
  podLabels: {}
  # Affinity of the pods. It applies in addition to the chart's own rules.
  affinity: {}
  # The scheduler of the pods; empty: the default one.
  schedulerName: ""
  # Further volumes of the pods.
  extraVolumes: []
  # Further mounts of the main container.
  extraVolumeMounts: []
  # Init containers, which run after the chart's own.
  initContainers: []
  # Further containers of the pods (sidecars).
  extraContainers: []
  # Size of /dev/shm, which counts towards the memory limit. Empty: the runtime's default, usually 64Mi.
  shmSize: ""
  # Fields that override the pod's security context.
  podSecurityContext: {}
  # Fields that override the main container's security context.
  securityContext: {}
  # Fields that override the startup probe, such as {failureThreshold: 600}
  startupProbe: {}
  # Fields that override the readiness probe.
  readinessProbe: {}
  # Fields that override the liveness probe.
  livenessProbe: {}

# The etcd inside the coordinators, or one of your own.
etcd:
  # Size limit of the embedded database, from 16MiB to 8GiB.
  quota: 512MiB
  # URLs of an etcd of your own, such as [https://etcd-0.example.com:2379]. Empty: embedded.
  # Only coordinators connect to it, and agents reach it through them.
  endpoints: []
  # A secret with its CA and a client certificate: ca.crt, tls.crt, tls.key.
  secret: ""
  # A prefix for all keys, such as /team-a, for an etcd that other programs share. Each
  # release needs its own prefix. A second release with the same prefix is refused.
  prefix: ""

# Kinds of node. Each is a DaemonSet under a name that you choose, and each machine runs one
# agent. A kind with a nodeSelector takes the nodes that it selects. A kind with `gpu` takes
# the nodes that have such a GPU. A kind with neither takes the remaining nodes.
#
#   gpu:
#     gpu: {vendor: nvidia, count: 8}       # or amd, intel
#     memory: 64Gi
#     models: [{hostPath: /var/lib/models}]
#   ram:
#     memory: 200Gi
#
# memory             the pod's RAM limit, which its agent offers to the cluster
# models             read-only folders with checkpoints, in search order, so list the fastest
#                    first. Each is {hostPath: DIR}, {claim: NAME} or {image: REFERENCE}. A
#                    claim must allow many nodes to mount it. An image needs Kubernetes 1.35
#                    or the feature gate ImageVolume. A folder with fetch: true receives the
#                    downloads of `models` below, and podSecurity.user must be able to write
#                    to it. Without such a folder, downloads are lost with the pod.
# gpu.vendor         nvidia, amd or intel
# gpu.access         devicePlugin (default): `count` GPUs from the device plugin;
#                    runtimeClass: all GPUs, shared with other pods;
#                    dra: `count` GPUs through a resource claim
# gpu.count          GPUs per node (default 1)
# gpu.resource       the device plugin's resource name: nvidia.com/gpu, amd.com/gpu, gpu.intel.com/xe
# gpu.runtimeClass   the pod's runtime class, with any access, such as nvidia on k3s;
#                    with access runtimeClass, the default is the vendor's name
# gpu.deviceClass    gpu.nvidia.com, gpu.amd.com or gpu.intel.com
# gpu.groups         groups that /dev/dri and /dev/kfd belong to on the nodes, such as [109];
#                    AMD and Intel GPUs usually need them
# image              image with PyTorch, if none in image.pytorch is suitable
# program            path of distorch in that image, if it has its own, such as a build with
#                    RDMA; otherwise the chart copies the program there
# directJobs.clients  names of the clients whose ComfyUI may send jobs to these nodes; needs `gpu`.
#                    Without it, the nodes take none of a ComfyUI's queued prompts.
# directJobs.comfyui  the release of ComfyUI for those jobs, such as "0.50.0". Each new pod
#                    downloads it, and its own PyTorch, into $HOME/distorch-python.
# directJobs.packs   node packs for it, as `distorch comfy guest CLIENT --packs` prints them.
#                    Jobs may use their nodes. A pack can run any code in the pod.
# directJobs.allNodes  true also allows compilers, and the nodes that run text as code. Those
#                    clients can then run any code in the pod.
# hostNetwork        true uses the node's own network, which is faster
# graceSeconds       how long a terminating agent may take to hand over its work (default 600)
# maxUnavailable     how many agents an upgrade replaces at once, as a number or a percentage (default 10%)
# resources, nodeSelector, tolerations, priorityClassName, annotations, env, envFrom, podLabels, affinity, schedulerName, extraVolumes, extraVolumeMounts, initContainers, extraContainers, shmSize, podSecurityContext, securityContext, startupProbe, readinessProbe, livenessProbe  as for coordinators
agents: {}

# The cluster's certificate authority (CA). A job creates it once, in the secret NAME-ca,
# which survives upgrades and `helm uninstall`. Keep a copy of it.
tls:
  # Name of a secret with a CA of your own: ca.crt and ca.key, or tls.crt and tls.key.
  existingSecret: ""
  # Let cert-manager create the CA instead.
  certManager:
    enabled: false
    # The issuer, such as {name: NAME, kind: ClusterIssuer}; empty: self-signed.
    issuerRef: {}
    # The CA's lifetime.
    duration: 87600h

# Pods join the cluster by their service accounts, without a token.
join:
  # Creates a ClusterRole that lets the coordinators create TokenReviews and read nodes.
  # With false, you must bind such a role to the service account NAME-coordinator.
  clusterRole: true

# How activations and weights travel between the machines.
transport:
  # true sends them unencrypted, which is faster and allows RDMA. Use it only on a network
  # where no stranger can read or change packets.
  clearPayloads: false

# Access to the HTTPS endpoint from outside the cluster. Clients verify the cluster's own
# certificate, which is issued for the name coordinator.distorch.
endpoint:
  # Public addresses, such as [distorch.example.com:443]. The connection lines of
  # `distorch token create --client NAME` contain them.
  addresses: []
  # Further addresses at which a proxy of your own serves the dashboard, such as
  # [https://distorch.example.com]. The host of an Ingress with `tlsSecret` is always allowed.
  pageOrigins: []
  service:
    # ClusterIP, NodePort or LoadBalancer
    type: ClusterIP
    annotations: {}
    # The load balancer's class; empty: the cluster's default.
    loadBalancerClass: ""
    # Networks that may connect to the load balancer; empty: all.
    sourceRanges: []
    # Local keeps the clients' addresses; empty: the cluster's default.
    externalTrafficPolicy: ""
    # 0: the cluster chooses.
    nodePort: 0
  ingress:
    enabled: false
    # Empty: the cluster's default.
    className: ""
    # The TLS server name that clients request. ComfyUI's node pack asks for coordinator.distorch.
    host: coordinator.distorch
    # Empty: TLS passthrough. ingress-nginx needs --enable-ssl-passthrough for that, and Traefik
    # does not support it for an Ingress. With a secret of type kubernetes.io/tls for `host`,
    # the controller terminates TLS and serves the dashboard. That suits only browsers and curl.
    tlsSecret: ""
    annotations: {}
  # A TLSRoute of the Gateway API, to a listener with protocol TLS and mode Passthrough.
  gateway:
    enabled: false
    # The gateways: [{name: NAME, namespace: NAMESPACE, sectionName: LISTENER}]
    parentRefs: []
    # The TLS server name that clients request.
    host: coordinator.distorch

# Models that nodes fetch before a deployment needs them, into the folder with `fetch` of
# their kind. `distorch models` shows the progress. Changing the list restarts no pod.
#
#   - url: https://example.com/flux1-dev.safetensors
#     digest: sha256:...       of the file, as sha256sum prints it
#     secret: huggingface      with a key `token`, for a server that wants one
#   - {claim: archive, path: wan/wan2.2.gguf, digest: "sha256:..."}
#   - {peer: flux1-fill-dev, digest: "sha256:..."}     from nodes that have it
#
# name     the file's name on the nodes; by default the last part of the URL or path
# kinds    kinds of node that fetch it, such as [gpu]; all unless given
models: []

# Deployments, under names that you choose. Their keys are the flags of
# `distorch deploy`. Deleting an entry removes its deployment. Other deployments stay.
#
#   flux: {model: flux1-dev, workload: 1024x1024}
#   wan:
#     model: wan2.2_t2v_high_noise_14B
#     with: wan2.2_t2v_low_noise_14B
#     workload: 832x480,frames=81
deployments: {}

# Backups of the cluster's state and CA, for `distorch restore`. A backup gives full control
# of the cluster.
backup:
  enabled: false
  # A CronJob schedule, in the time zone of the cluster's controllers, usually UTC.
  schedule: "0 3 * * *"
  # How many backups are kept.
  last: 14
  # true: backups also hold the generated images and videos, up to comfyui.pictures each.
  results: false
  # The volume claim for the backups. Empty: the chart creates NAME-backup with this size and
  # storage class, and `helm uninstall` keeps it. The coordinator's machine must be able to
  # mount it.
  claim: ""
  size: 10Gi
  className: ""

# ComfyUI in the cluster. The coordinator serves its API and web page, and scales the
# workers with the queue. The workers also take the coordinators' keys from `envFrom` to
# `livenessProbe`. They have a startup or liveness probe only if you set one of its fields.
comfyui:
  enabled: false
  # An image with ComfyUI 0.48 or newer and all that it needs. distorch's nodes are added.
  image: ""
  # The command that starts ComfyUI.
  command: [python3, main.py]
  # The working directory; empty: the image's own.
  directory: ""
  # Further arguments, such as [--lowvram] or, without a GPU, [--cpu].
  args: []
  # true: the image needs root, which the restricted Pod Security standard refuses.
  root: false
  # Networks whose clients may use the API, such as [10.0.0.0/8]. The API has no password,
  # and a prompt may run any node. Empty: only `kubectl port-forward`.
  allow: []
  # The Service NAME-comfyui-api, which exists if `allow` is set.
  service:
    # ClusterIP, NodePort or LoadBalancer
    type: ClusterIP
    annotations: {}
  # Origins of other web pages that may use it, such as [https://studio.example.com]
  origins: []
  # Precision of the models that run on the cluster in place of a stock loader: comfyui,
  # exact or fastest.
  precision: exact
  # Order of the queue. number is ComfyUI's order. With fair, clients take turns.
  order: number
  # Weights for the order fair, by a token's name or an address, such as {render: 3}
  weights: {}
  # Space for images and videos, out of coordinator.storage.size or in the bucket.
  pictures: 4GB
  # Size limit of one upload, at the coordinator and at the workers.
  maxUploadSize: 100MiB
  # An S3-compatible bucket for prompts, history and files, so that any coordinator can serve
  # the API. Without one, they are on the first coordinator's claim.
  s3:
    # The name of an existing bucket.
    bucket: ""
    # The service's URL, such as https://s3.eu-west-1.amazonaws.com
    endpoint: ""
    # A folder in the bucket.
    prefix: ""
    # The bucket's region. Empty: the service is asked.
    region: ""
    # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    secret: ""
    # A Secret with the service's certificate authority in ca.crt, if that is not a public one.
    caSecret: ""
  workers:
    # The minimum number of workers.
    min: 0
    # The maximum number of workers.
    max: 1
    # Prompts in the queue for each worker.
    prompts: 4
    # How long an idle worker is kept.
    idle: 10m
  # The GPUs of each worker, in the form of agents.KIND.gpu: {vendor: nvidia}
  gpu: {}
  # Volumes in the layout of ComfyUI's `models` folder, in the form of agents.KIND.models. Workers
  # see all their folders, including those of node packs.
  models: []
  # ComfyUI's own folders. Each worker has a claim of `size` for each, in the storage class
  # `className`. `claim` names one that all workers share. Without either, a folder is lost
  # with its pod.
  storage:
    # Input images.
    input: {size: 10Gi, className: "", claim: ""}
    # Files that workflows save.
    output: {size: 10Gi, className: "", claim: ""}
    # Settings and workflows.
    user: {size: 1Gi, className: "", claim: ""}
    # Your own custom nodes, beside distorch's.
    customNodes: {size: 10Gi, className: "", claim: ""}
  resources:
    requests: {cpu: "1", memory: 8Gi}
  # How long a terminating worker may take to finish its prompt, in seconds.
  graceSeconds: 1800
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Annotations of the pods.
  annotations: {}
  # Environment variables of ComfyUI, in the form of coordinator.env.
  env: {}
  # An existing service account for the workers. Its Kubernetes token is not mounted. Empty: the namespace's default.
  serviceAccountName: ""

# Resources for Prometheus and Grafana.
monitoring:
  # For the Prometheus operator: /metrics of every pod, with the label `release`.
  podMonitor:
    enabled: false
    # Labels that your Prometheus looks for, such as {release: prometheus}
    labels: {}
    # The scrape interval.
    interval: 15s
  # For the Prometheus operator: the alerts of docs/guides/monitoring.md. They are for this release's
  # metrics, which have the labels `namespace` and `release`, as podMonitor gives them.
  rules:
    enabled: false
    # Labels that your Prometheus looks for.
    labels: {}
  # A ConfigMap with a dashboard for Grafana. One shows all releases.
  dashboard:
    enabled: false
    # Labels by which Grafana's sidecar finds it.
    labels: {grafana_dashboard: "1"}

# Limits the traffic to the pods, if the cluster's network plugin supports NetworkPolicy.
# Certificates protect the cluster's ports in any case, except for health checks and metrics.
networkPolicy:
  enabled: true
  # Sources that may reach the coordinators besides this release's pods, in the form of a
  # NetworkPolicy's `from`. Empty: all. With hostNetwork, also list the nodes' addresses
  # here: {ipBlock: {cidr: 10.0.0.0/16}}
  clients: []
  # Sources that may read /metrics, in the same form. Empty: all.
  monitoring: []

# Pods meet the restricted Pod Security standard, except for kinds of node with a hostPath
# or the host's network.
podSecurity:
  # User and group of every process; null: the cluster chooses, as OpenShift does.
  user: 65532
