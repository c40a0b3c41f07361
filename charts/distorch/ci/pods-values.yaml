# Everything that the values can add to a pod, with limits below the default requests.
commonLabels: {team: art}
podLabels: {cost-center: "42"}
podAnnotations: {sidecar.istio.io/inject: "false"}
serviceAccountAnnotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::1:role/models"}
coordinator:
  resources: {limits: {cpu: 100m, memory: 256Mi}}
  podLabels: {tier: control}
  env:
    https_proxy: {valueFrom: {secretKeyRef: {name: proxy, key: url}}}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: spot, operator: DoesNotExist}]}]
  startupProbe: {failureThreshold: 600}
agents:
  # YAML reads this name as a boolean, unless the chart quotes it.
  "on":
    gpu: {vendor: nvidia, runtimeClass: nvidia}
    memory: 32Gi
    resources: {requests: {rdma/ib: 1}, limits: {cpu: 500m}}
    maxUnavailable: 1
    schedulerName: volcano
    envFrom: [{configMapRef: {name: tuning}}]
    shmSize: 2Gi
    podSecurityContext: {supplementalGroups: [2000]}
    extraContainers:
      - name: logs
        image: registry.example.com/logs:1
        resources: {limits: {memory: 64Mi}}
        securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
comfyui:
  enabled: true
  image: registry.example.com/comfyui:0.50
  gpu: {vendor: nvidia, access: dra, runtimeClass: nvidia}
  allow: [10.0.0.0/8]
  service: {type: LoadBalancer}
  serviceAccountName: renderer
  resources: {limits: {cpu: 0.5, memory: 4Gi}}
  envFrom: [{secretRef: {name: api-keys}}]
  extraVolumes: [{name: settings, configMap: {name: settings}}]
  extraVolumeMounts: [{name: settings, mountPath: /etc/settings}]
  initContainers:
    - name: packs
      image: registry.example.com/packs:1
      resources: {limits: {memory: 64Mi}}
      securityContext: *restricted
      volumeMounts: [{name: custom-nodes, mountPath: /nodes}]
  livenessProbe: {tcpSocket: {port: http}, periodSeconds: 60}
endpoint:
  service: {type: LoadBalancer, externalTrafficPolicy: Local}
backup: {enabled: true}
