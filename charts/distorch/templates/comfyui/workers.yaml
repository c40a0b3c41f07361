{{- $c := .Values.comfyui }}
{{- if $c.enabled }}
{{- if not $c.image }}
  {{- fail "comfyui.image: name an image with ComfyUI 0.3.64 or newer and all that it needs" }}
{{- end }}
{{- if gt (int $c.workers.min) (int $c.workers.max) }}
  {{- fail (printf "comfyui.workers: min, %v, is more than max, %v" $c.workers.min $c.workers.max) }}
{{- end }}
{{- $claims := dict }}
{{- range $key, $s := $c.storage }}{{ with $s.claim }}{{ $_ := set $claims (printf "storage.%s.claim" $key) . }}{{ end }}{{ end }}
{{- range $at, $claim := $claims }}
  {{- if include "distorch.missing" (dict "root" $ "api" "v1" "kind" "PersistentVolumeClaim" "name" $claim) }}
    {{- fail (printf "comfyui.%s: namespace %s has no claim %q; make it first" $at $.Release.Namespace $claim) }}
  {{- end }}
{{- end }}
{{- $name := printf "%s-comfyui" (include "distorch.name" .) }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $has := dict }}
  {{- range .spec.volumeClaimTemplates }}
    {{- $_ := set $has .metadata.name (printf "%s %s" (include "distorch.bytes" .spec.resources.requests.storage) (.spec.storageClassName | default "")) }}
  {{- end }}
  {{- $wants := dict }}
  {{- range $key, $s := $c.storage }}
    {{- if and $s.size (not $s.claim) }}{{ $_ := set $wants (kebabcase $key) (printf "%s %s" (include "distorch.bytes" $s.size) ($s.className | default "")) }}{{ end }}
  {{- end }}
  {{- if ne (toJson $has) (toJson $wants) }}
    {{- fail (printf "comfyui.storage: Kubernetes lets no StatefulSet change its claims. Delete it, the claims that are there stay as they are, then type the same again: kubectl delete statefulset -n %s %s" $.Release.Namespace $name) }}
  {{- end }}
{{- end }}
{{- $labels := printf "%s\napp.kubernetes.io/component: comfyui" (include "distorch.selector" .) }}
{{- $about := dict "root" $ "kind" "comfyui" "agent" $c }}
{{- $gpu := dict }}
{{- $resources := deepCopy $c.resources }}
{{- $tolerations := $c.tolerations }}
{{- if $c.gpu }}
  {{- $gpu = include "distorch.gpu.access" $about | fromYaml }}
  {{- if eq $gpu.access "devicePlugin" }}{{ $_ := set $resources "limits" (set ($resources.limits | default dict) $gpu.resource $gpu.count) }}{{ end }}
  {{- if eq $gpu.access "dra" }}{{ $_ := set $resources "claims" (list (dict "name" "gpu")) }}{{ end }}
  {{- range list (printf "%s.com/gpu" $c.gpu.vendor) $gpu.resource | uniq }}
    {{- $tolerations = append $tolerations (dict "key" . "operator" "Exists" "effect" "NoSchedule") }}
  {{- end }}
{{- end }}
{{- $security := include "distorch.podSecurityContext" . | fromYaml }}
{{- if $c.root }}
  {{- $security = mergeOverwrite $security (dict "runAsNonRoot" false "runAsUser" 0 "runAsGroup" 0 "fsGroup" 0) }}
{{- end }}
{{- with $c.gpu }}{{ with .groups }}{{ $_ := set $security "supplementalGroups" . }}{{ end }}{{ end }}
{{- $paths := include "distorch.comfyui.paths" $about }}
# Where the coordinator finds the workers.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "distorch.labels" . | nindent 4 }}
    app.kubernetes.io/component: comfyui
spec:
  clusterIP: None
  selector: {{- $labels | nindent 4 }}
  ports: [{name: http, port: 8188, targetPort: http}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "distorch.labels" . | nindent 4 }}
data:
  paths.yaml: | {{- $paths | nindent 4 }}
---
# It has no `replicas`: the coordinator sets them, and an upgrade of the release leaves
# them alone. The first worker says which nodes there are.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "distorch.labels" . | nindent 4 }}
    app.kubernetes.io/component: comfyui
spec:
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        distorch/paths: {{ sha256sum $paths | trunc 16 | quote }}
        {{- with $c.annotations }}{{ include "distorch.strings" . | trim | nindent 8 }}{{ end }}
    spec:
      {{- omit (include "distorch.podSpec" . | fromYaml) "securityContext" | toYaml | nindent 6 }}
      securityContext: {{- toYaml $security | nindent 8 }}
      # A node of ComfyUI may run anything: no account of the cluster's.
      automountServiceAccountToken: false
      # Python heeds no SIGTERM as the first process of its container.
      shareProcessNamespace: true
      # For the prompt that runs.
      terminationGracePeriodSeconds: {{ $c.graceSeconds }}
      {{- if eq $gpu.access "runtimeClass" }}
      runtimeClassName: {{ $gpu.runtimeClass | quote }}
      {{- end }}
      {{- if eq $gpu.access "dra" }}
      resourceClaims: [{name: gpu, resourceClaimTemplateName: {{ $name }}}]
      {{- end }}
      {{- with include "distorch.placing" (dict "nodeSelector" $c.nodeSelector "tolerations" $tolerations "priorityClassName" $c.priorityClassName) | trim }}{{ . | nindent 6 }}{{ end }}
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
          securityContext: {{- include "distorch.securityContext" $ | nindent 12 }}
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
            {{- $uploadMiB := div (include "distorch.bytes" (trimSuffix "B" (default "100MiB" $c.maxUploadSize)) | int64) 1048576 }}
            {{- if gt $uploadMiB 100 }}
            - --max-upload-size={{ add1 $uploadMiB }}
            {{- end }}
            {{- range $c.args }}
            - {{ . | quote }}
            {{- end }}
          {{- with $c.directory }}
          workingDir: {{ . | quote }}
          {{- end }}
          env: {{- include "distorch.envOf" (dict "env" (include "distorch.comfyui.workerEnv" (dict "gpu" $gpu "comfyui" $c)) "own" $c.env) | nindent 12 }}
          ports: [{name: http, containerPort: 8188}]
          # No liveness probe: a ComfyUI that loads a model may be silent for minutes.
          readinessProbe: {httpGet: {path: /queue, port: http}, periodSeconds: 2, timeoutSeconds: 2}
          lifecycle:
            preStop: {exec: {command: [/opt/distorch/distorch, comfy, wait, "http://127.0.0.1:8188"]}}
          resources: {{- toYaml $resources | nindent 12 }}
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
            {{- with include "distorch.models.volumeMounts" $about | trim }}{{ . | nindent 12 }}{{ end }}
      volumes:
        - {name: program, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - {name: paths, configMap: {name: {{ $name }}}}
        {{- range $key, $_ := include "distorch.comfyui.folders" . | fromYaml }}
        {{- $s := get $c.storage $key }}
        {{- if $s.claim }}
        - {name: {{ $key | kebabcase }}, persistentVolumeClaim: {claimName: {{ $s.claim }}}}
        {{- else if not $s.size }}
        - {name: {{ $key | kebabcase }}, emptyDir: {}}
        {{- end }}
        {{- end }}
        {{- with include "distorch.models.volumes" $about | trim }}{{ . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    {{- range $key, $_ := include "distorch.comfyui.folders" . | fromYaml }}
    {{- $s := get $c.storage $key }}
    {{- if and $s.size (not $s.claim) }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: {{ $key | kebabcase }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $s.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ $s.size }}}}
    {{- end }}
    {{- end }}
{{- if eq $gpu.access "dra" }}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata:
  name: {{ $name }}
  labels: {{- include "distorch.labels" . | nindent 4 }}
spec:
  spec:
    devices:
      requests:
        - name: gpu
          exactly: {deviceClassName: {{ $gpu.deviceClass }}, allocationMode: ExactCount, count: {{ $gpu.count }}}
{{- end }}
{{- end }}
{{- /* A worker's variables: (dict "gpu" ACCESS "comfyui" VALUES). */}}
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
