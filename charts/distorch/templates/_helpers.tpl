{{/*
What every template uses. All take the root context ($) unless they say otherwise.
*/}}

{{/* Objects are called NAME-coordinator, NAME-agent-KIND and so on: fullnameOverride or the release's name, cut with a checksum where labels would not hold it. */}}
{{- define "distorch.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name -}}
{{- if gt (len $name) 34 -}}
{{ printf "%s-%s" ($name | trunc 27 | trimSuffix "-") (sha256sum $name | trunc 6) }}
{{- else -}}
{{ $name }}
{{- end -}}
{{- end }}

{{/* Returns "true" if the chart is a dependency. Its parent may then create the objects that the values name. */}}
{{- define "distorch.isDependency" -}}
{{- if contains "/charts/" .Template.BasePath }}true{{ end }}
{{- end }}

{{/* Labels that never change; a workload adds its app.kubernetes.io/component. */}}
{{- define "distorch.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "distorch.labels" -}}
{{- $own := include "distorch.selector" . | fromYaml }}
{{- $_ := set $own "app.kubernetes.io/version" (.Chart.AppVersion | replace "+" "_") }}
{{- $_ := set $own "app.kubernetes.io/managed-by" .Release.Service }}
{{- $_ := set $own "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_.") }}
{{- include "distorch.strings" (merge $own (.Values.commonLabels | default dict)) | trim }}
{{- end }}

{{/* The registry that has all images, or nothing. */}}
{{- define "distorch.mirror" -}}
{{- $mirror := .Values.image.mirror | default (.Values.global).imageRegistry }}
{{- if and (kindIs "string" $mirror) (ne $mirror "none") }}{{ trimSuffix "/" $mirror }}{{ end }}
{{- end }}

{{/* The pull secrets of all pods, as JSON. Parent charts list theirs as NAME or as {name: NAME}. */}}
{{- define "distorch.pullSecrets" -}}
{{- $all := .Values.imagePullSecrets | default list }}
{{- $global := (.Values.global).imagePullSecrets }}
{{- if kindIs "slice" $global }}
  {{- range compact $global }}
    {{- $name := . }}
    {{- if kindIs "map" . }}{{ $name = .name }}{{ end }}
    {{- with $name }}{{ $all = append $all (dict "name" (toString .)) }}{{ end }}
  {{- end }}
{{- end }}
{{- uniq $all | toJson }}
{{- end }}

{{/* The image with distorch in it: /distorch is its entry point, and it has no shell. */}}
{{- define "distorch.image" -}}
{{- $i := .Values.image -}}
{{- with include "distorch.mirror" . | default $i.registry }}{{ trimSuffix "/" . }}/{{ end }}{{ $i.repository }}
{{- if $i.digest }}@{{ $i.digest }}{{ else }}:{{ $i.tag | default .Chart.AppVersion | replace "+" "_" }}{{ end }}
{{- end }}

{{/* Any other image, from the mirror if there is one: (dict "root" $ "image" REFERENCE). */}}
{{- define "distorch.otherImage" -}}
{{- $mirror := include "distorch.mirror" .root -}}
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
(helm template), before the namespace exists, or in a dependency, that is unknown.
(dict "root" $ "api" "v1" "kind" "Secret" "name" NAME)
*/}}
{{- define "distorch.missing" -}}
{{- $ns := .root.Release.Namespace -}}
{{- if and (not (include "distorch.isDependency" .root)) (lookup "v1" "ServiceAccount" $ns "default") (not (lookup .api .kind $ns .name)) }}true{{ end }}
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

{{/* A quantity of Kubernetes as a number: 250m is 0.25, and 1Ki is 1024. */}}
{{- define "distorch.quantity" -}}
{{- $units := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 "Ei" 1152921504606846976 }}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit | default 1) }}
{{- end }}

{{/* A quantity in bytes: Kubernetes writes 1024Mi as 1Gi. */}}
{{- define "distorch.bytes" -}}
{{- include "distorch.quantity" . | float64 | int64 }}
{{- end }}

{{/* Returns the cause and the fix if a size below 1 MB has no unit, or has m (thousandths) in place of Mi. */}}
{{- define "distorch.missingUnit" -}}
{{- if regexMatch "^[0-9.]+m?$" (toString .) }}
  {{- $bytes := include "distorch.quantity" . | float64 }}
  {{- $number := toString . | trimSuffix "m" }}
  {{- if and (gt $bytes 0.0) (lt $bytes 1e6) }}
    {{- printf "Kubernetes reads %v as %v bytes; write a unit, such as %sMi or %sGi" . $bytes $number $number }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Labels or annotations of the values: --set makes a boolean of true. */}}
{{- define "distorch.strings" -}}
{{- $strings := dict }}
{{- range $k, $v := . }}{{ $_ := set $strings $k (toString $v) }}{{ end }}
{{- toYaml $strings }}
{{- end }}

{{/* The addresses of the dashboard, separated by commas. A wildcard host has no single address. */}}
{{- define "distorch.page.origins" -}}
{{- $origins := .Values.endpoint.pageOrigins | default list }}
{{- with .Values.endpoint.ingress }}
{{- if and .enabled .tlsSecret (not (contains "*" .host)) }}{{ $origins = prepend $origins (printf "https://%s" .host) }}{{ end }}
{{- end }}
{{- $origins | uniq | join "," }}
{{- end }}
