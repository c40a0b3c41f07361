{{/* These templates change the pod of distorch.pod in place, and print nothing. */}}

{{/* Gives the main container its GPUs. A pod with DRA must already name its resource claim. */}}
{{- define "distorch.pod.gpu" -}}
{{- if .values.gpu }}
  {{- $gpu := include "distorch.gpu.access" (dict "agent" .values) | fromYaml }}
  {{- with $gpu.runtimeClass }}{{ $_ := set $.spec "runtimeClassName" . }}{{ end }}
  {{- $tolerations := list }}
  {{- range list (printf "%s.com/gpu" .values.gpu.vendor) $gpu.resource | uniq }}
    {{- $tolerations = append $tolerations (dict "key" . "operator" "Exists" "effect" "NoSchedule") }}
  {{- end }}
  {{- $_ := set .spec "tolerations" (concat $tolerations (.spec.tolerations | default list)) }}
  {{- $resources := .main.resources }}
  {{- if and (eq $gpu.access "devicePlugin") (not (dig "limits" $gpu.resource "" $resources)) }}
    {{- $_ := set $resources "limits" (set ($resources.limits | default dict) $gpu.resource $gpu.count) }}
  {{- end }}
  {{- if and (eq $gpu.access "dra") (not $resources.claims) }}{{ $_ := set $resources "claims" (list (dict "name" "gpu")) }}{{ end }}
  {{- with .values.gpu.groups }}{{ $_ := set $.spec "securityContext" (set ($.spec.securityContext | default dict) "supplementalGroups" .) }}{{ end }}
{{- end }}
{{- end }}

{{/*
Makes the resources of the container `main` valid. If a request exceeds its limit, the side that is a
default yields to the other. Devices and huge pages need a limit that equals the request.
*/}}
{{- define "distorch.pod.resources" -}}
{{- $resources := .main.resources }}
{{- $defaults := .defaults | default dict }}
{{- range $side := list "requests" "limits" }}
  {{- range $name, $amount := get $resources $side | default dict }}
    {{- if kindIs "invalid" $amount }}{{ $_ := unset (get $resources $side) $name }}{{ end }}
    {{- /* A pod runs with a request of a few bytes, so NOTES.txt only warns of it. That of huge pages is also their limit. */}}
    {{- if or (hasPrefix "hugepages-" $name) (and (eq $side "limits") (has $name (list "memory" "ephemeral-storage"))) }}
      {{- with include "distorch.missingUnit" $amount }}{{ fail (printf "%s.resources.%s.%s: %s" $.at $side $name .) }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $requests := $resources.requests | default dict }}
{{- $limits := $resources.limits | default dict }}
{{- range $name, $request := $requests }}
  {{- $isExact := or (contains "/" $name) (hasPrefix "hugepages-" $name) }}
  {{- if hasKey $limits $name }}
    {{- $limit := get $limits $name }}
    {{- $requested := include "distorch.quantity" $request | float64 }}
    {{- $allowed := include "distorch.quantity" $limit | float64 }}
    {{- if and $isExact (ne $requested $allowed) }}
      {{- fail (printf "%s.resources.requests: the request for %s, %v, must equal its limit, %v; remove the request" $.at $name $request $limit) }}
    {{- else if le $requested $allowed }}
    {{- else if eq (toString $request) (dig "requests" $name "" $defaults) }}
      {{- $_ := set $requests $name $limit }}
    {{- else if eq (toString $limit) (dig "limits" $name "" $defaults) }}
      {{- $_ := set $limits $name $request }}
    {{- else }}
      {{- fail (printf "%s.resources.requests.%s: %v is more than the limit, %v; lower the request, or raise the limit" $.at $name $request $limit) }}
    {{- end }}
  {{- else if $isExact }}
    {{- $_ := set $resources "limits" (set $limits $name $request) }}
  {{- end }}
{{- end }}
{{- range $resources.claims }}
  {{- if not (and $.spec.resourceClaims (eq (toString .name) "gpu")) }}
    {{- fail (printf "%s.resources.claims: the pod has no resource claim %v; remove it, and use gpu.access dra for GPUs" $.at .name) }}
  {{- end }}
{{- end }}
{{- end }}
