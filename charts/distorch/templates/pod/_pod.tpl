{{/*
Returns the metadata and spec of a pod. Every pod of the chart passes through this template, which
adds the values that all workloads share and refuses a result that Kubernetes would reject.

  root       the root context
  pod        the chart's own metadata and spec, as YAML. Its first container is the main one.
  values     the workload's values, such as .Values.coordinator
  at         the path of these values, for errors
  defaults   the default resources in values.yaml, if there are any
  claims     the volumes that a StatefulSet adds, as [{name: NAME}]
*/}}
{{- define "distorch.pod" -}}
{{- $pod := fromYaml .pod }}
{{- with $pod.Error }}{{ fail (printf "%s: a value makes the pod invalid YAML: %s" $.at .) }}{{ end }}
{{- $v := deepCopy .values }}
{{- $spec := $pod.spec }}
{{- $main := first $spec.containers }}
{{- $with := dict "root" .root "at" .at "values" $v "defaults" .defaults "claims" .claims "metadata" $pod.metadata "spec" $spec "main" $main }}
{{- include "distorch.pod.metadata" $with }}
{{- include "distorch.pod.placement" $with }}
{{- include "distorch.pod.env" $with }}
{{- include "distorch.pod.gpu" $with }}
{{- include "distorch.pod.resources" $with }}
{{- include "distorch.pod.additions" $with }}
{{- /* A variable such as DISTORCH_PORT, made for a Service, would be read as configuration. */}}
{{- $_ := set $spec "enableServiceLinks" false }}
{{- with include "distorch.pullSecrets" .root | fromJsonArray }}{{ $_ := set $spec "imagePullSecrets" . }}{{ end }}
{{- $security := mergeOverwrite (include "distorch.podSecurityContext" .root | fromYaml) ($spec.securityContext | default dict) }}
{{- $_ := set $spec "securityContext" (mergeOverwrite $security ($v.podSecurityContext | default dict)) }}
{{- $_ := set $main "securityContext" (mergeOverwrite $main.securityContext ($v.securityContext | default dict)) }}
{{- include "distorch.pod.checkSecurity" $with }}
{{- range $name := list "startupProbe" "readinessProbe" "livenessProbe" }}
  {{- with get $v $name }}
    {{- $probe := mergeOverwrite (deepCopy (get $main $name | default $main.readinessProbe)) . }}
    {{- if or .exec .tcpSocket .grpc }}{{ $_ := unset $probe "httpGet" }}{{ end }}
    {{- if ne $name "readinessProbe" }}{{ $_ := unset $probe "successThreshold" }}{{ end }}
    {{- $_ := set $main $name $probe }}
  {{- end }}
{{- end }}
{{- toYaml $pod }}
{{- end }}

{{/* Returns a pod that runs one command and ends. It runs on the coordinators' nodes. (dict "root" $ "pod" YAML) */}}
{{- define "distorch.jobPod" -}}
{{- $values := pick .root.Values.coordinator "nodeSelector" "tolerations" "priorityClassName" "schedulerName" "podSecurityContext" }}
{{- include "distorch.pod" (dict "root" .root "pod" .pod "values" $values "at" "coordinator") }}
{{- end }}

{{/* The templates below change the pod in place, and print nothing. */}}

{{- define "distorch.pod.metadata" -}}
{{- $labels := .metadata.labels }}
{{- $own := deepCopy $labels }}
{{- range $at, $added := dict "commonLabels" .root.Values.commonLabels "podLabels" .root.Values.podLabels (printf "%s.podLabels" .at) .values.podLabels }}
  {{- range $key, $value := $added }}
    {{- if has $key (list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" "distorch/kind") }}
      {{- fail (printf "%s: the chart selects its pods by the label %s; remove it, or choose another key" $at $key) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range list .root.Values.commonLabels .root.Values.podLabels .values.podLabels $own }}
  {{- range $key, $value := . }}{{ $_ := set $labels $key (toString $value) }}{{ end }}
{{- end }}
{{- $annotations := dict }}
{{- range list .root.Values.podAnnotations .values.annotations .metadata.annotations }}
  {{- range $key, $value := . }}{{ $_ := set $annotations $key (toString $value) }}{{ end }}
{{- end }}
{{- with $annotations }}{{ $_ := set $.metadata "annotations" . }}{{ end }}
{{- end }}

{{/* The values narrow the chart's own placement: a node must satisfy both. */}}
{{- define "distorch.pod.placement" -}}
{{- $spec := .spec }}
{{- with .values.nodeSelector }}
  {{- $_ := set $spec "nodeSelector" (mergeOverwrite (include "distorch.strings" . | fromYaml) ($spec.nodeSelector | default dict)) }}
{{- end }}
{{- with .values.tolerations }}{{ $_ := set $spec "tolerations" . }}{{ end }}
{{- range $key := list "priorityClassName" "schedulerName" }}
  {{- with get $.values $key }}{{ $_ := set $spec $key . }}{{ end }}
{{- end }}
{{- range $kind, $rules := .values.affinity }}
  {{- $own := dig "affinity" $kind dict $spec }}
  {{- range $when, $rule := $rules }}
    {{- if not (hasKey $own $when) }}
      {{- $_ := set $own $when $rule }}
    {{- else if kindIs "slice" $rule }}
      {{- $_ := set $own $when (concat (get $own $when) $rule) }}
    {{- else }}{{- /* A node must match one term, so each term of the chart is combined with each of the values. */}}
      {{- $terms := list }}
      {{- range $first := (get $own $when).nodeSelectorTerms }}
        {{- range $rule.nodeSelectorTerms }}
          {{- $terms = append $terms (set (deepCopy .) "matchExpressions" (concat $first.matchExpressions (.matchExpressions | default list))) }}
        {{- end }}
      {{- end }}
      {{- $_ := set $own $when (dict "nodeSelectorTerms" $terms) }}
    {{- end }}
  {{- end }}
  {{- $_ := set $spec "affinity" (set ($spec.affinity | default dict) $kind $own) }}
{{- end }}
{{- end }}

{{/*
A variable of the values replaces the chart's in its position, because later ones may refer to it.
Server-side apply refuses a name that appears twice.
*/}}
{{- define "distorch.pod.env" -}}
{{- $added := dict }}
{{- range $name, $value := .values.env }}
  {{- if kindIs "map" $value }}
    {{- $_ := set $added $name (dict "name" $name "valueFrom" $value.valueFrom) }}
    {{- include "distorch.pod.requireSource" (dict "root" $.root "at" (printf "%s.env.%s" $.at $name) "Secret" $value.valueFrom.secretKeyRef "ConfigMap" $value.valueFrom.configMapKeyRef) }}
  {{- else }}
    {{- $_ := set $added $name (dict "name" $name "value" $value) }}
  {{- end }}
{{- end }}
{{- $env := list }}
{{- range .main.env }}
  {{- $env = append $env (get $added .name | default .) }}
  {{- $_ := unset $added .name }}
{{- end }}
{{- range $added }}{{ $env = append $env . }}{{ end }}
{{- $_ := set .main "env" $env }}
{{- range $i, $source := .values.envFrom }}
  {{- include "distorch.pod.requireSource" (dict "root" $.root "at" (printf "%s.envFrom[%d]" $.at $i) "Secret" $source.secretRef "ConfigMap" $source.configMapRef) }}
{{- end }}
{{- with .values.envFrom }}{{ $_ := set $.main "envFrom" . }}{{ end }}
{{- end }}

{{/* Fails if a required source of variables is missing. (dict "root" $ "at" PATH "Secret" REFERENCE "ConfigMap" REFERENCE) */}}
{{- define "distorch.pod.requireSource" -}}
{{- range $kind, $ref := omit . "root" "at" }}
  {{- if and $ref (not $ref.optional) (include "distorch.missing" (dict "root" $.root "api" "v1" "kind" $kind "name" $ref.name)) }}
    {{- fail (printf "%s: namespace %s has no %s %q; create it first, or add optional: true" $.at $.root.Release.Namespace $kind $ref.name) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Appends the values' volumes and containers, and checks that names and mounts are consistent. */}}
{{- define "distorch.pod.additions" -}}
{{- $spec := .spec }}
{{- $volumes := .values.extraVolumes | default list }}
{{- $mounts := .values.extraVolumeMounts | default list }}
{{- range $i, $volume := $volumes }}
  {{- with include "distorch.missingUnit" ($volume.emptyDir).sizeLimit }}{{ fail (printf "%s.extraVolumes[%d].emptyDir.sizeLimit: %s" $.at $i .) }}{{ end }}
{{- end }}
{{- range $key, $containers := pick .values "initContainers" "extraContainers" }}
  {{- range $i, $container := $containers }}
    {{- if .resources }}{{ include "distorch.pod.resources" (dict "at" (printf "%s.%s[%d]" $.at $key $i) "spec" $spec "main" $container) }}{{ end }}
  {{- end }}
{{- end }}
{{- with .values.shmSize }}
  {{- $volumes = append $volumes (dict "name" "shm" "emptyDir" (dict "medium" "Memory" "sizeLimit" .)) }}
  {{- $mounts = append $mounts (dict "name" "shm" "mountPath" "/dev/shm") }}
{{- end }}
{{- with $mounts }}{{ $_ := set $.main "volumeMounts" (concat $.main.volumeMounts .) }}{{ end }}
{{- range $key, $added := dict "volumes" $volumes "initContainers" .values.initContainers "containers" .values.extraContainers }}
  {{- with $added }}{{ $_ := set $spec $key (concat (get $spec $key | default list) .) }}{{ end }}
{{- end }}
{{- $known := dict }}
{{- range concat ($spec.volumes | default list) (.claims | default list) }}
  {{- if hasKey $known .name }}{{ fail (printf "%s.extraVolumes: the pod already has a volume %q; choose another name" $.at .name) }}{{ end }}
  {{- $_ := set $known .name true }}
{{- end }}
{{- $containers := dict }}
{{- range $container := concat ($spec.initContainers | default list) $spec.containers }}
  {{- if hasKey $containers .name }}{{ fail (printf "%s: the pod already has a container %q; choose another name in initContainers or extraContainers" $.at .name) }}{{ end }}
  {{- $_ := set $containers .name true }}
  {{- $paths := dict }}
  {{- range .volumeMounts }}
    {{- if not (hasKey $known .name) }}
      {{- fail (printf "%s: container %s mounts the unknown volume %q; add it to %s.extraVolumes, or name one of %s" $.at $container.name .name $.at (keys $known | sortAlpha | join ", ")) }}
    {{- end }}
    {{- if hasKey $paths .mountPath }}{{ fail (printf "%s: container %s has two mounts at %s; choose another mountPath" $.at $container.name .mountPath) }}{{ end }}
    {{- $_ := set $paths .mountPath true }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Fails if the values contradict the chart's security defaults, so that the API server or the kubelet would refuse a container. */}}
{{- define "distorch.pod.checkSecurity" -}}
{{- range concat .spec.containers (.spec.initContainers | default list) }}
  {{- $context := mergeOverwrite (deepCopy $.spec.securityContext) (.securityContext | default dict) }}
  {{- if and $context.runAsNonRoot (eq (toString $context.runAsUser) "0") }}
    {{- fail (printf "%s: container %s has runAsUser: 0, but its pod forbids root; add runAsNonRoot: false beside runAsUser" $.at .name) }}
  {{- end }}
  {{- $isPrivileged := or $context.privileged (has "CAP_SYS_ADMIN" (($context.capabilities).add | default list)) }}
  {{- if and $isPrivileged (eq (toString $context.allowPrivilegeEscalation) "false") }}
    {{- fail (printf "%s: container %s is privileged or has CAP_SYS_ADMIN; add allowPrivilegeEscalation: true to its securityContext" $.at .name) }}
  {{- end }}
{{- end }}
{{- end }}
