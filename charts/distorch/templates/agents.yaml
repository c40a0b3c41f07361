{{- $name := include "distorch.name" $ }}
{{- range $kind, $a := .Values.agents }}
{{- $about := dict "root" $ "kind" $kind "agent" $a }}
{{- $gpu := dict }}
{{- if $a.gpu }}{{ $gpu = include "distorch.gpu.access" $about | fromYaml }}{{ end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-agent-{{ $kind }}
  labels: {{- include "distorch.labels" $ | nindent 4 }}
    app.kubernetes.io/component: agent
    distorch/kind: {{ quote $kind }}
spec:
  selector:
    matchLabels: {{- include "distorch.agent.selector" $about | nindent 6 }}
  # One at a time, a thousand nodes would take hours.
  updateStrategy: {rollingUpdate: {maxUnavailable: {{ $a.maxUnavailable | default "10%" }}}}
  {{- $pod := dict "root" $ "pod" (include "distorch.agent.pod" $about) "values" $a "at" (printf "agents.%s" $kind) "defaults" (dict "requests" (dict "cpu" "1")) }}
  template: {{- include "distorch.pod" $pod | nindent 4 }}
{{- if eq $gpu.access "dra" }}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata:
  name: {{ $name }}-agent-{{ $kind }}
  labels: {{- include "distorch.labels" $ | nindent 4 }}
spec:
  spec:
    devices:
      requests:
        - name: gpu
          exactly: {deviceClassName: {{ quote $gpu.deviceClass }}, allocationMode: ExactCount, count: {{ $gpu.count }}}
{{- end }}
{{- end }}
{{- /* These take (dict "root" $ "kind" KIND "agent" VALUES). */}}
{{- define "distorch.agent.selector" -}}
{{ include "distorch.selector" .root }}
app.kubernetes.io/component: agent
distorch/kind: {{ quote .kind }}
{{- end }}
{{- define "distorch.agent.pod" }}
{{- $about := . }}
{{- $root := .root }}
{{- $kind := .kind }}
{{- $a := .agent }}
{{- $name := include "distorch.name" $root }}
{{- $resources := dict "requests" (dict "cpu" "1" "memory" $a.memory) "limits" (dict "memory" $a.memory) }}
{{- $brought := and $a.gpu (not $a.program) }}{{- /* into an image that has PyTorch and not distorch */}}
{{- $program := $a.program | default (empty $a.gpu | ternary "/distorch" "/opt/distorch/distorch") }}
metadata:
  labels: {{- include "distorch.agent.selector" $about | nindent 4 }}
spec:
  serviceAccountName: {{ $name }}-agent
  # A node that has work hands it over first.
  terminationGracePeriodSeconds: {{ int ($a.graceSeconds | default 600) }}
  {{- if $a.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  {{- if $a.nodeSelector }}
  nodeSelector: {kubernetes.io/os: linux}
  {{- end }}
  affinity:
    {{- if not $a.nodeSelector }}
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: {{- include "distorch.agents.terms" $about | nindent 10 }}
    {{- end }}
    # Two agents on a node would each take all of it.
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "distorch.selector" $root | nindent 14 }}
              app.kubernetes.io/component: agent
            matchExpressions: [{key: distorch/kind, operator: NotIn, values: [{{ quote $kind }}]}]
  {{- if eq (toString ($a.gpu).access) "dra" }}
  resourceClaims: [{name: gpu, resourceClaimTemplateName: {{ $name }}-agent-{{ $kind }}}]
  {{- end }}
  {{- if $brought }}
  initContainers:
    - name: distorch
      image: {{ include "distorch.image" $root | quote }}
      imagePullPolicy: {{ $root.Values.image.pullPolicy }}
      args: [install-into, /opt/distorch]
      resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 256Mi}}
      securityContext: {{- include "distorch.securityContext" $root | nindent 8 }}
      volumeMounts: [{name: program, mountPath: /opt/distorch}]
  {{- end }}
  containers:
    - name: agent
      image: {{ if $a.gpu }}{{ include "distorch.gpu.image" $about | quote }}{{ else if $a.image }}{{ include "distorch.otherImage" (dict "root" $root "image" $a.image) | quote }}{{ else }}{{ include "distorch.image" $root | quote }}{{ end }}
      imagePullPolicy: {{ $root.Values.image.pullPolicy }}
      command: [{{ quote $program }}, agent]
      env: {{- include "distorch.agent.env" $about | trim | nindent 8 }}
      ports:
        - {name: node, containerPort: 7800}
        - {name: health, containerPort: 7803}
      # It is ready once it has joined and measured the machine, and stays so while the
      # coordinators are away: a rolling update replaces pods that are not ready at once.
      startupProbe: {httpGet: {path: /readyz, port: health}, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 900}
      readinessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 5, timeoutSeconds: 3}
      livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 6}
      resources: {{- mergeOverwrite $resources (deepCopy ($a.resources | default dict)) | toYaml | nindent 8 }}
      securityContext: {{- include "distorch.securityContext" $root | nindent 8 }}
      volumeMounts:
        {{- include "distorch.volumeMounts" $root | nindent 8 }}
        {{- include "distorch.join.volumeMount" $root | nindent 8 }}
        {{- with include "distorch.models.volumeMounts" $about | trim }}{{ . | nindent 8 }}{{ end }}
        {{- with include "distorch.models.list.volumeMounts" $about | trim }}{{ . | nindent 8 }}{{ end }}
        {{- if $brought }}
        - {name: program, mountPath: /opt/distorch, readOnly: true}
        {{- end }}
  volumes:
    - {name: data, emptyDir: {}}
    - {name: tmp, emptyDir: {}}
    {{- include "distorch.join.volume" $root | nindent 4 }}
    {{- with include "distorch.models.volumes" $about | trim }}{{ . | nindent 4 }}{{ end }}
    {{- with include "distorch.models.list.volumes" $about | trim }}{{ . | nindent 4 }}{{ end }}
    {{- if $brought }}
    - {name: program, emptyDir: {}}
    {{- end }}
{{- end }}
{{- define "distorch.agent.env" }}
{{- $gpu := dict }}
{{- if .agent.gpu }}{{ $gpu = include "distorch.gpu.access" . | fromYaml }}{{ end }}
{{- include "distorch.env" .root | nindent 0 }}
{{- include "distorch.join.env" .root | nindent 0 }}
{{- with include "distorch.transport.env" .root | trim }}{{ . | nindent 0 }}{{ end }}
- {name: DISTORCH_STOP_WITHIN, value: {{ sub (int (.agent.graceSeconds | default 600)) 15 }}s}
- {name: DISTORCH_AGENT_LABELS, value: "distorch.host=$(NODE_NAME),kind={{ .kind }}"}
- {name: DISTORCH_AGENT_AUTO_PAUSE, value: "false"}
- {name: DISTORCH_AGENT_UNLOAD_COMFYUI, value: "false"}
- {name: DISTORCH_KEEP_AWAKE, value: "false"}
# The cache is an emptyDir, and the kubelet evicts pods when that disk fills.
- {name: DISTORCH_MODELS_BACKGROUND_COPIES, value: "false"}
{{- with include "distorch.models.dirs" . }}
- {name: DISTORCH_MODELS_DIRS, value: {{ . | quote }}}
{{- end }}
{{- include "distorch.models.list.env" . }}
{{- with .agent.directJobs }}
- {name: DISTORCH_AGENT_DIRECT_JOBS_CLIENTS, value: {{ join "," .clients | quote }}}
- {name: DISTORCH_AGENT_DIRECT_JOBS_COMFYUI, value: {{ quote .comfyui }}}
{{- with .packs }}
- {name: DISTORCH_AGENT_DIRECT_JOBS_PACKS, value: {{ join "," . | quote }}}
{{- end }}
{{- if .allNodes }}
- {name: DISTORCH_AGENT_DIRECT_JOBS_ALL_NODES, value: "true"}
{{- end }}
{{- end }}
{{- if .agent.gpu }}
# Python asks for both, and the image does not know this user.
- {name: HOME, value: /tmp}
- {name: USER, value: distorch}
{{- end }}
{{- if eq $gpu.access "runtimeClass" }}
{{- if eq .agent.gpu.vendor "nvidia" }}
- {name: NVIDIA_VISIBLE_DEVICES, value: all}
- {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
{{- else }}
- {name: AMD_VISIBLE_DEVICES, value: all}
{{- end }}
{{- end }}
{{- end }}
