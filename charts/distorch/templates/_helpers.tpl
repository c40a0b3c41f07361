{{/*
What every template uses. All take the root context ($) unless they say otherwise.
*/}}

{{/* Objects are called NAME-coordinator, NAME-agent-KIND and so on: the release's name, cut with a checksum where labels would not hold it. */}}
{{- define "distorch.name" -}}
{{- if gt (len .Release.Name) 34 -}}
{{ printf "%s-%s" (.Release.Name | trunc 27 | trimSuffix "-") (sha256sum .Release.Name | trunc 6) }}
{{- else -}}
{{ .Release.Name }}
{{- end -}}
{{- end }}

{{/* Labels that never change; a workload adds its app.kubernetes.io/component. */}}
{{- define "distorch.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "distorch.labels" -}}
{{ include "distorch.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | replace "+" "_" | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The image with distorch in it: /distorch is its entry point, and it has no shell. */}}
{{- define "distorch.image" -}}
{{- $i := .Values.image -}}
{{- with $i.mirror | default $i.registry }}{{ trimSuffix "/" . }}/{{ end }}{{ $i.repository }}
{{- if $i.digest }}@{{ $i.digest }}{{ else }}:{{ $i.tag | default .Chart.AppVersion | replace "+" "_" }}{{ end }}
{{- end }}

{{/* Any other image, from the mirror if there is one: (dict "root" $ "image" REFERENCE). */}}
{{- define "distorch.otherImage" -}}
{{- $mirror := trimSuffix "/" (.root.Values.image.mirror | default "") -}}
{{- if and $mirror (not (hasPrefix (printf "%s/" $mirror) .image)) -}}
{{ $mirror }}/{{ regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" .image "" }}
{{- else -}}
{{ .image }}
{{- end }}
{{- end }}

{{/* The securityContext of a pod that the restricted Pod Security standard takes. */}}
{{- define "distorch.podSecurityContext" -}}
runAsNonRoot: true
{{- with .Values.podSecurity }}
{{- if .user }}
runAsUser: {{ int64 .user }}
runAsGroup: {{ int64 .user }}
fsGroup: {{ int64 .user }}
{{- end }}
{{- end }}
# Keys must stay 0600: the kubelet changes the volume's root alone, and the data
# are in a folder below it.
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The securityContext of a container in it. */}}
{{- define "distorch.securityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* Fields of every pod's spec; the securityContext is the last. */}}
{{- define "distorch.podSpec" -}}
# A variable such as DISTORCH_PORT, made for a Service, would be read as configuration.
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext: {{- include "distorch.podSecurityContext" . | nindent 2 }}
{{- end }}

{{/* The environment that every container with distorch has. */}}
{{- define "distorch.env" -}}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: DISTORCH_DATA_DIR, value: /data/distorch}
- {name: DISTORCH_LOG_FORMAT, value: json}
- {name: DISTORCH_HEALTH_LISTEN, value: ":7803"}
{{- end }}

{{/* The same of those between which activations and weights travel. */}}
{{- define "distorch.transport.env" -}}
{{- if .Values.transport.clearPayloads }}
- {name: DISTORCH_TRANSPORT_CLEAR_PAYLOADS, value: "true"}
{{- end }}
{{- end }}

{{/* Where the root file system, which is read-only, is written to: volumes "data" (of the workload's own kind) and "tmp". */}}
{{- define "distorch.volumeMounts" -}}
- {name: data, mountPath: /data}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* The address of any coordinator: gRPC, joining and the HTTPS endpoint share it. */}}
{{- define "distorch.coordinator" -}}
{{ include "distorch.name" . }}-coordinator.{{ .Release.Namespace }}.svc:7801
{{- end }}

{{/*
Whether an object that a value names is not there: "true", or nothing. Without a cluster
(helm template), or before the namespace exists, nobody knows.
(dict "root" $ "api" "v1" "kind" "Secret" "name" NAME)
*/}}
{{- define "distorch.missing" -}}
{{- $ns := .root.Release.Namespace -}}
{{- if and (lookup "v1" "ServiceAccount" $ns "default") (not (lookup .api .kind $ns .name)) }}true{{ end }}
{{- end }}

{{/*
The size of a coordinator's volume claim. Kubernetes lets no StatefulSet change it, so the default is
40Gi only if a lookup shows that none exists. Without lookups, one of 10Gi may exist.
*/}}
{{- define "distorch.coordinator.size" -}}
{{- $ns := .Release.Namespace }}
{{- $default := "10Gi" }}
{{- if or (lookup "v1" "ServiceAccount" $ns "default") (and (ne (toString .Values.join.clusterRole) "false") (lookup "v1" "Namespace" "" "kube-system")) }}
  {{- $default = "40Gi" }}
{{- end }}
{{- range lookup "apps/v1" "StatefulSet" $ns (printf "%s-coordinator" (include "distorch.name" .)) | dig "spec" "volumeClaimTemplates" list }}
  {{- $default = .spec.resources.requests.storage }}
{{- end }}
{{- .Values.coordinator.storage.size | default $default }}
{{- end }}

{{/* A quantity in bytes: Kubernetes writes 1024Mi as 1Gi. */}}
{{- define "distorch.bytes" -}}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[A-Za-z]*$" .) | default 1) | int64 }}
{{- end }}

{{/* Labels or annotations of the values: --set makes a boolean of true. */}}
{{- define "distorch.strings" -}}
{{- range $k, $v := . }}
{{ $k }}: {{ toString $v | quote }}
{{- end }}
{{- end }}

{{/* Where pods of a workload may stand, and what else its values say of them: takes those values. */}}
{{- define "distorch.placing" -}}
{{- with .nodeSelector }}
nodeSelector: {{- include "distorch.strings" . | trim | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{/* Variables that a map in the values adds. */}}
{{- define "distorch.extraEnv" -}}
{{- range $k, $v := . }}
- {name: {{ $k }}, value: {{ $v | quote }}}
{{- end }}
{{- end }}

{{/*
A container's variables, where a map in the values wins over the chart's own: a name that
stands twice is refused by server-side apply. (dict "env" LIST-AS-YAML "own" MAP)
*/}}
{{- define "distorch.envOf" -}}
{{- range .env | fromYamlArray }}
{{- if not (hasKey ($.own | default dict) .name) }}
- {{ toJson . }}
{{- end }}
{{- end }}
{{- include "distorch.extraEnv" .own }}
{{- end }}

{{/* The addresses of the dashboard, separated by commas. A wildcard host has no single address. */}}
{{- define "distorch.page.origins" -}}
{{- $origins := .Values.endpoint.pageOrigins | default list }}
{{- with .Values.endpoint.ingress }}
{{- if and .enabled .tlsSecret (not (contains "*" .host)) }}{{ $origins = prepend $origins (printf "https://%s" .host) }}{{ end }}
{{- end }}
{{- $origins | uniq | join "," }}
{{- end }}
