{{- $c := .Values.comfyui }}
{{- if $c.enabled }}
{{- if not $c.image }}
  {{- fail "comfyui.image: name an image with ComfyUI 0.48 or newer and all that it needs" }}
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
{{- if $c.gpu }}{{ $gpu = include "distorch.gpu.access" $about | fromYaml }}{{ end }}
{{- $ownClaims := list }}
{{- range $key, $s := $c.storage }}{{ if and $s.size (not $s.claim) }}{{ $ownClaims = append $ownClaims (dict "name" (kebabcase $key)) }}{{ end }}{{ end }}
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
  paths.yaml: | {{- include "distorch.comfyui.paths" $about | nindent 4 }}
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
  {{- $defaults := dict "requests" (dict "cpu" "1" "memory" "8Gi") }}
  {{- $pod := dict "root" $ "pod" (include "distorch.comfyui.pod" .) "values" $c "at" "comfyui" "defaults" $defaults "claims" $ownClaims }}
  template: {{- include "distorch.pod" $pod | nindent 4 }}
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
          exactly: {deviceClassName: {{ quote $gpu.deviceClass }}, allocationMode: ExactCount, count: {{ $gpu.count }}}
{{- end }}
{{- end }}
