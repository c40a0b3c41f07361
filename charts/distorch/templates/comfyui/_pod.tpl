{{/* A worker's pod, for distorch.pod. */}}
{{- define "distorch.comfyui.pod" }}
{{- $c := .Values.comfyui }}
{{- $name := printf "%s-comfyui" (include "distorch.name" .) }}
{{- $labels := printf "%s\napp.kubernetes.io/component: comfyui" (include "distorch.selector" .) }}
{{- $about := dict "root" $ "kind" "comfyui" "agent" $c }}
{{- $gpu := dict }}
{{- $resources := deepCopy ($c.resources | default dict) }}
{{- if $c.gpu }}
  {{- $gpu = include "distorch.gpu.access" $about | fromYaml }}
  {{- if eq $gpu.access "devicePlugin" }}{{ $_ := set $resources "limits" (set ($resources.limits | default dict) $gpu.resource $gpu.count) }}{{ end }}
  {{- if eq $gpu.access "dra" }}{{ $_ := unset $resources "claims" }}{{ end }}
{{- end }}
metadata:
  labels: {{- $labels | nindent 4 }}
  annotations:
    distorch/paths: {{ include "distorch.comfyui.paths" $about | sha256sum | trunc 16 | quote }}
spec:
  {{- if $c.root }}
  securityContext: {runAsNonRoot: false, runAsUser: 0, runAsGroup: 0, fsGroup: 0}
  {{- end }}
  {{- with $c.serviceAccountName }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  # A node of ComfyUI may run anything: no account of the cluster's.
  automountServiceAccountToken: false
  # Python heeds no SIGTERM as the first process of its container.
  shareProcessNamespace: true
  # For the prompt that runs.
  terminationGracePeriodSeconds: {{ int $c.graceSeconds }}
  {{- if eq $gpu.access "dra" }}
  resourceClaims: [{name: gpu, resourceClaimTemplateName: {{ $name }}}]
  {{- end }}
  {{- if and (eq $gpu.access "runtimeClass") (not $c.nodeSelector) }}
  # A runtime class asks for no card: without this a node that has none may get the pod.
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          {{- range get (include "distorch.gpu.labels" . | fromYaml) $c.gpu.vendor }}
          - matchExpressions: [{{ empty .values | ternary (dict "key" .key "operator" "Exists") (dict "key" .key "operator" "In" "values" .values) | toJson }}]
          {{- end }}
  {{- end }}
  initContainers:
    - name: distorch
      image: {{ include "distorch.image" $ | quote }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      args: [comfy, install, /opt/distorch/custom_nodes, --program, /opt/distorch]
      resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 256Mi}}
      securityContext: {{- include "distorch.securityContext" $ | nindent 8 }}
      volumeMounts: [{name: program, mountPath: /opt/distorch}]
  containers:
    - name: comfyui
      image: {{ include "distorch.otherImage" (dict "root" $ "image" $c.image) | quote }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      command: {{ toJson $c.command }}
      args:
        - --listen=127.0.0.1,$(POD_IP)
        - --port=8188
        - --disable-auto-launch
        - --input-directory=/comfyui/input
        - --output-directory=/comfyui/output
        - --user-directory=/comfyui/user
        - --temp-directory=/tmp
        - --database-url=sqlite:////comfyui/user/comfyui.db
        - --extra-model-paths-config=/etc/comfyui/paths.yaml
        {{- /* The node pack adds the model volumes, so it must stay enabled. */}}
        {{- $needsPack := and $c.models (has "--disable-all-custom-nodes" ($c.args | default list)) }}
        {{- if and $needsPack (not (has "--whitelist-custom-nodes" $c.args)) }}
        - --whitelist-custom-nodes=distorch
        {{- end }}
        {{- $uploadMiB := div (include "distorch.bytes" (trimSuffix "B" (default "100MiB" $c.maxUploadSize)) | int64) 1048576 }}
        {{- if gt $uploadMiB 100 }}
        - --max-upload-size={{ add1 $uploadMiB }}
        {{- end }}
        {{- range $c.args }}
        - {{ . | quote }}
        {{- if and $needsPack (eq . "--whitelist-custom-nodes") }}
        - distorch
        {{- end }}
        {{- end }}
      {{- with $c.directory }}
      workingDir: {{ . | quote }}
      {{- end }}
      env: {{- include "distorch.comfyui.workerEnv" (dict "gpu" $gpu "comfyui" $c) | trim | nindent 8 }}
      ports: [{name: http, containerPort: 8188}]
      # No liveness probe: a ComfyUI that loads a model may be silent for minutes.
      readinessProbe: {httpGet: {path: /api/queue, port: http}, periodSeconds: 2, timeoutSeconds: 2}
      lifecycle:
        preStop: {exec: {command: [/opt/distorch/distorch, comfy, wait, "http://127.0.0.1:8188"]}}
      resources: {{- toYaml $resources | nindent 8 }}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        {{- range $key, $folder := include "distorch.comfyui.folders" . | fromYaml }}
        - {name: {{ $key | kebabcase }}, mountPath: /comfyui/{{ $folder }}}
        {{- end }}
        - {name: program, mountPath: /opt/distorch, readOnly: true}
        - {name: paths, mountPath: /etc/comfyui, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- with include "distorch.models.volumeMounts" $about | trim }}{{ . | nindent 8 }}{{ end }}
  volumes:
    - {name: program, emptyDir: {}}
    - {name: tmp, emptyDir: {}}
    - {name: paths, configMap: {name: {{ $name }}}}
    {{- range $key, $_ := include "distorch.comfyui.folders" . | fromYaml }}
    {{- $s := get $c.storage $key }}
    {{- if $s.claim }}
    - {name: {{ $key | kebabcase }}, persistentVolumeClaim: {claimName: {{ quote $s.claim }}}}
    {{- else if not $s.size }}
    - {name: {{ $key | kebabcase }}, emptyDir: {}}
    {{- end }}
    {{- end }}
    {{- with include "distorch.models.volumes" $about | trim }}{{ . | nindent 4 }}{{ end }}
{{- end }}

{{/* A worker's variables: (dict "gpu" ACCESS "comfyui" VALUES). */}}
{{- define "distorch.comfyui.workerEnv" }}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
# Python asks for both, and the image need not know this user.
- {name: HOME, value: /tmp}
- {name: USER, value: comfyui}
# Which agent may have the same cards.
- {name: DISTORCH_LOCAL_NODES, value: {{ eq .gpu.access "runtimeClass" | ternary "$(NODE_NAME)" "none" }}}
{{- if eq .gpu.access "runtimeClass" }}
{{- if eq .comfyui.gpu.vendor "nvidia" }}
- {name: NVIDIA_VISIBLE_DEVICES, value: all}
- {name: NVIDIA_DRIVER_CAPABILITIES, value: "compute,utility"}
{{- else }}
- {name: AMD_VISIBLE_DEVICES, value: all}
{{- end }}
{{- end }}
{{- end }}
