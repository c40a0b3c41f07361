{{- /* Values that contradict each other, or that this cluster cannot meet. The schema refuses what is wrong by itself. */}}
{{- /* False without a cluster (helm template), without cluster-wide rights, and in a dependency, whose parent may create classes. */}}
{{- $cluster := and (not (include "distorch.isDependency" .)) (ne (toString .Values.join.clusterRole) "false") (lookup "v1" "Namespace" "" "kube-system") }}
{{- $enforce := dig "metadata" "labels" "pod-security.kubernetes.io/enforce" "" (lookup "v1" "Namespace" "" .Release.Namespace) }}
{{- $admit := printf "kubectl label namespace %s pod-security.kubernetes.io/enforce=privileged --overwrite" .Release.Namespace }}
{{- if not (regexMatch "^[a-z][a-z0-9-]*$" (.Values.fullnameOverride | default .Release.Name)) }}
  {{- fail (printf "release %s: Services are named after it, and take no name that has a dot or begins with a digit; choose another, such as distorch, or set fullnameOverride" .Release.Name) }}
{{- end }}
{{- if eq (toString .Values.enabled) "false" }}
  {{- fail (printf "enabled: false takes effect only in a parent chart whose Chart.yaml has `condition: %s.enabled` for this dependency; add that line, or remove the value" .Chart.Name) }}
{{- end }}
{{- $by := dict }}
{{- $pods := dict }}{{- /* whose pods have GPUs and folders with models, by the value's name */}}
{{- with .Values.comfyui }}{{ if .enabled }}{{ $_ := set $pods "comfyui" . }}{{ end }}{{ end }}
{{- range $kind, $a := .Values.agents }}
  {{- $at := printf "agents.%s" $kind }}
  {{- $takes := include "distorch.agents.by" $a }}
  {{- if ne $takes "selector" }}
    {{- with get $by $takes }}
      {{- fail (printf "%s and %s would both take every node %s: give one of them a nodeSelector" . $at (eq $takes "rest" | ternary "without a GPU" (printf "with a GPU of %s" $takes))) }}
    {{- end }}
    {{- $_ := set $by $takes $at }}
  {{- end }}
  {{- if and $a.directJobs (not $a.gpu) }}
    {{- fail (printf "%s.directJobs: it is for nodes with GPUs; add %s.gpu, or remove it" $at $at) }}
  {{- end }}
  {{- $_ := set $pods $at $a }}
{{- end }}
{{- range $at, $a := $pods }}
  {{- if and (($a.resources).limits).memory (ne $at "comfyui") }}
    {{- fail (printf "%s.resources.limits.memory: a node's memory is %s.memory, %s; change that instead" $at $at $a.memory) }}
  {{- end }}
  {{- $requested := (($a.resources).requests).memory }}
  {{- if and $requested $a.memory (gt (include "distorch.bytes" $requested | int64) (include "distorch.bytes" $a.memory | int64)) }}
    {{- fail (printf "%s.resources.requests.memory: %v is more than %s.memory, %s; lower the request, or raise the memory" $at $requested $at $a.memory) }}
  {{- end }}
  {{- if $a.gpu }}
    {{- $gpu := include "distorch.gpu.access" (dict "root" $ "agent" $a) | fromYaml }}
    {{- $vendor := $a.gpu.vendor }}
    {{- if not (or $a.image (get $.Values.image.pytorch $vendor)) }}
      {{- fail (printf "%s.image: name an image with Python and PyTorch for GPUs of %s" $at $vendor) }}
    {{- end }}
    {{- if eq $gpu.access "runtimeClass" }}
      {{- if $a.gpu.count }}
        {{- fail (printf "%s.gpu.count: with access runtimeClass a pod has all GPUs of its node; remove the count, or choose access devicePlugin" $at) }}
      {{- end }}
      {{- if and (eq $vendor "intel") (not $a.gpu.runtimeClass) }}
        {{- fail (printf "%s.gpu.access: there is no runtime class for GPUs of intel; choose devicePlugin or dra" $at) }}
      {{- end }}
    {{- end }}
    {{- if and $a.gpu.resource (ne $gpu.access "devicePlugin") }}
      {{- fail (printf "%s.gpu.resource: access %s does not use it; remove it, or choose access devicePlugin" $at $gpu.access) }}
    {{- end }}
    {{- if and $a.gpu.deviceClass (ne $gpu.access "dra") }}
      {{- fail (printf "%s.gpu.deviceClass: access %s does not use it; remove it, or choose access dra" $at $gpu.access) }}
    {{- end }}
    {{- if and (eq $gpu.access "dra") (semverCompare "<1.34.0-0" $.Capabilities.KubeVersion.Version) }}
      {{- fail (printf "%s.gpu.access: dra needs Kubernetes 1.34, and this is %s; choose devicePlugin or runtimeClass" $at $.Capabilities.KubeVersion.Version) }}
    {{- end }}
    {{- if $cluster }}
      {{- if and $gpu.runtimeClass (not (lookup "node.k8s.io/v1" "RuntimeClass" "" $gpu.runtimeClass)) }}
        {{- fail (printf "%s.gpu.runtimeClass: the cluster has no runtime class %q; install the GPU operator, name another class, or use the device plugin without one" $at $gpu.runtimeClass) }}
      {{- end }}
      {{- if and (eq $gpu.access "dra") (not (lookup "resource.k8s.io/v1" "DeviceClass" "" $gpu.deviceClass)) }}
        {{- fail (printf "%s.gpu.access: the cluster has no device class %q, which the DRA driver for GPUs of %s makes; install it, name another with gpu.deviceClass, or choose devicePlugin" $at $gpu.deviceClass $vendor) }}
      {{- end }}
    {{- end }}
  {{- else if and $a.image (not $a.program) (ne $at "comfyui") }}
    {{- fail (printf "%s.image: it is for nodes with GPUs; remove it, or say which GPUs: %s.gpu.vendor; if it has distorch in it, say where: %s.program" $at $at $at) }}
  {{- end }}
  {{- if and $a.program (not $a.image) }}
    {{- fail (printf "%s.program: it is a path in %s.image; name that image, or remove the path" $at $at) }}
  {{- end }}
  {{- if and $a.root (eq $enforce "restricted") }}
    {{- fail (printf "%s.root: namespace %s takes %s pods alone; use an image that needs no root, or: %s" $at $.Release.Namespace $enforce (replace "privileged" "baseline" $admit)) }}
  {{- end }}
  {{- if and $a.hostNetwork $.Values.networkPolicy.enabled $.Values.networkPolicy.clients }}
    {{- $blocks := false }}
    {{- range $.Values.networkPolicy.clients }}{{ if .ipBlock }}{{ $blocks = true }}{{ end }}{{ end }}
    {{- if not $blocks }}
      {{- fail (printf "networkPolicy.clients: pods of %s come from their nodes' own addresses, and could not join; add these, such as {ipBlock: {cidr: 10.0.0.0/16}}, or remove %s.hostNetwork" $at $at) }}
    {{- end }}
  {{- end }}
  {{- $strict := has $enforce (list "baseline" "restricted") }}
  {{- if and $a.hostNetwork $strict }}
    {{- fail (printf "%s.hostNetwork: namespace %s takes %s pods alone; remove it, or: %s" $at $.Release.Namespace $enforce $admit) }}
  {{- end }}
  {{- range $i, $m := $a.models }}
    {{- if and $m.hostPath $strict }}
      {{- fail (printf "%s.models[%d].hostPath: namespace %s takes %s pods alone; use a claim, or: %s" $at $i $.Release.Namespace $enforce $admit) }}
    {{- end }}
    {{- if and $m.claim (include "distorch.missing" (dict "root" $ "api" "v1" "kind" "PersistentVolumeClaim" "name" $m.claim)) }}
      {{- fail (printf "%s.models[%d].claim: namespace %s has no claim %q; make it first" $at $i $.Release.Namespace $m.claim) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $i, $s := .Values.imagePullSecrets }}
  {{- if include "distorch.missing" (dict "root" $ "api" "v1" "kind" "Secret" "name" $s.name) }}
    {{- fail (printf "imagePullSecrets[%d]: namespace %s has no secret %q; make it first: kubectl create secret docker-registry %s -n %s --docker-server=HOST --docker-username=NAME --docker-password=SECRET" $i $.Release.Namespace $s.name $s.name $.Release.Namespace) }}
  {{- end }}
{{- end }}
{{- $name := printf "%s-coordinator" (include "distorch.name" .) }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if not $live }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $labels := .metadata.labels | default dict }}
    {{- if eq (printf "%s %s %s" (get $labels "app.kubernetes.io/instance") (get $labels "app.kubernetes.io/name") (get $labels "app.kubernetes.io/component")) (printf "%s %s coordinator" $.Release.Name $.Chart.Name) }}
      {{- fail (printf "fullnameOverride: under a new name, this release would start without its state and its CA; set it to %s" (trimSuffix "-coordinator" .metadata.name)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $before := int (dig "spec" "replicas" 0 $live) }}
{{- $after := int .Values.coordinator.replicas }}
{{- if $live }}
  {{- $key := "DISTORCH_COORDINATOR_ETCD_ENDPOINTS" }}
  {{- $was := false }}
  {{- range dig "spec" "template" "spec" "containers" list $live }}
    {{- range .env }}{{ if eq .name $key }}{{ $was = true }}{{ end }}{{ end }}
  {{- end }}
  {{- if ne $was (not (empty (or .Values.etcd.endpoints (get (.Values.coordinator.env | default dict) $key)))) }}
    {{- fail (printf "etcd.endpoints: the cluster's state is in %s, and an upgrade does not move it. Set it as it was; or begin anew: helm uninstall %s -n %s, then install" (ternary "an etcd of your own" "the coordinators" $was) .Release.Name .Release.Namespace) }}
  {{- end }}
{{- end }}
{{- range dig "spec" "volumeClaimTemplates" list $live }}
  {{- $class := .spec.storageClassName | default "" }}
  {{- $size := .spec.resources.requests.storage }}
  {{- if ne $class ($.Values.coordinator.storage.className | default "") }}
    {{- fail (printf "coordinator.storage.className: the coordinators' claims are there, and stay in their class; set it to %q again" $class) }}
  {{- end }}
  {{- $wanted := include "distorch.coordinator.size" $ }}
  {{- if ne (include "distorch.bytes" $size) (include "distorch.bytes" $wanted) }}
    {{- $grow := list }}
    {{- range until $before }}
      {{- $grow = printf `kubectl patch pvc -n %s data-%s-%d -p '{"spec":{"resources":{"requests":{"storage":"%s"}}}}'` $.Release.Namespace $name . $wanted | append $grow }}
    {{- end }}
    {{- fail (printf "coordinator.storage.size: the coordinators' claims have %s, and Kubernetes lets no StatefulSet change that. Set it to %s again; or let them grow, then type the same again: %s && kubectl delete statefulset -n %s %s --cascade=orphan" $size $size (join " && " $grow) $.Release.Namespace $name) }}
  {{- end }}
{{- end }}
{{- if not (or $live .Values.etcd.endpoints) }}{{- /* an installation that finds the state of one before it */}}
  {{- $had := list }}
  {{- $last := 0 }}
  {{- range untilStep $after 5 1 }}
    {{- $claim := printf "data-%s-%d" $name . }}
    {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}{{ $had = append $had $claim }}{{ $last = . }}{{ end }}
  {{- end }}
  {{- if $had }}
    {{- fail (printf "coordinator.replicas: this release had more coordinators, and fewer cannot read the state that it left. Set it to %d; or, if the others had been taken out, delete their claims first: kubectl delete pvc -n %s %s" (gt $last 2 | ternary 5 3) $.Release.Namespace (join " " $had)) }}
  {{- end }}
{{- end }}
{{- if and $cluster (not $before) }}
  {{- $wanted := .Values.coordinator.storage.className }}
  {{- $classes := list }}
  {{- $found := false }}{{- /* the class, the default one, or a volume that somebody made for it */}}
  {{- range (lookup "storage.k8s.io/v1" "StorageClass" "" "").items }}
    {{- $classes = append $classes .metadata.name }}
    {{- $default := eq (dig "annotations" "storageclass.kubernetes.io/is-default-class" "" .metadata) "true" }}
    {{- if or (eq .metadata.name $wanted) (and $default (not $wanted)) }}{{ $found = true }}{{ end }}
  {{- end }}
  {{- range (lookup "v1" "PersistentVolume" "" "").items }}
    {{- if eq (.spec.storageClassName | default "") $wanted }}{{ $found = true }}{{ end }}
  {{- end }}
  {{- if not $found }}
    {{- fail (printf "coordinator.storage.className: the cluster has no %s; %s" (empty $wanted | ternary "default storage class" (printf "storage class %q" $wanted)) (empty $classes | ternary "install one, or make a PersistentVolume for each coordinator" (printf "name one of %s" (join ", " $classes)))) }}
  {{- end }}
{{- end }}
{{- if not .Values.etcd.endpoints }}
  {{- $quota := include "distorch.bytes" (trimSuffix "B" .Values.etcd.quota) | int64 }}
  {{- if or (lt $quota 16777216) (gt $quota 8589934592) }}
    {{- fail (printf "etcd.quota: %s is not between 16MiB and 8GiB" .Values.etcd.quota) }}
  {{- end }}
  {{- $onClaim := and .Values.comfyui.enabled (not (include "distorch.s3.bucket" .)) }}
  {{- $pictures := $onClaim | ternary (include "distorch.bytes" (trimSuffix "B" .Values.comfyui.pictures)) "0" | int64 }}
  {{- if gt (add $quota $pictures) (include "distorch.bytes" (include "distorch.coordinator.size" $) | int64) }}
    {{- fail (printf "coordinator.storage.size: %s has no room for etcd.quota, %s%s" (include "distorch.coordinator.size" $) .Values.etcd.quota ($onClaim | ternary (printf ", and comfyui.pictures, %s" .Values.comfyui.pictures) "")) }}
  {{- end }}
{{- end }}
{{- with .Values.etcd }}
  {{- if and (or .secret .prefix) (not .endpoints) }}
    {{- fail "etcd: secret and prefix are for an etcd of your own; name it with etcd.endpoints, or remove them" }}
  {{- end }}
  {{- if and .secret (include "distorch.missing" (dict "root" $ "api" "v1" "kind" "Secret" "name" .secret)) }}
    {{- fail (printf "etcd.secret: namespace %s has no secret %q; make it first, with ca.crt, tls.crt and tls.key" $.Release.Namespace .secret) }}
  {{- end }}
{{- end }}
{{- with .Values.comfyui.s3 }}
  {{- if and (not .bucket) (or .endpoint .secret .prefix) }}
    {{- fail "comfyui.s3.bucket: name the bucket, or remove the other values of comfyui.s3" }}
  {{- else if and .bucket (not .endpoint) }}
    {{- fail "comfyui.s3.endpoint: name the service's URL, such as https://s3.eu-west-1.amazonaws.com" }}
  {{- else if and .bucket (not .secret) }}
    {{- fail "comfyui.s3.secret: name a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY" }}
  {{- end }}
  {{- range $value, $secret := dict "secret" .secret "caSecret" .caSecret }}
    {{- if and $secret (include "distorch.missing" (dict "root" $ "api" "v1" "kind" "Secret" "name" $secret)) }}
      {{- fail (printf "comfyui.s3.%s: namespace %s has no secret %q; make it first" $value $.Release.Namespace $secret) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $tag := .Values.image.tag | replace "_" "+" }}
{{- if and (regexMatch "^v?[0-9]+[.][0-9]+[.][0-9]+" $tag) (semverCompare (printf "<%s" (regexFind "^[0-9.]+" .Chart.AppVersion)) $tag) }}
  {{- fail (printf "image.tag: distorch %s is older than this chart, which is for %s; leave the tag out, or install the chart of that version: --version %s" .Values.image.tag .Chart.AppVersion (trimPrefix "v" $tag)) }}
{{- end }}
{{- with .Values.endpoint }}
  {{- if and .service.nodePort (eq .service.type "ClusterIP") }}
    {{- fail "endpoint.service.nodePort: a Service of type ClusterIP has none; choose endpoint.service.type NodePort or LoadBalancer" }}
  {{- end }}
  {{- if and .service.externalTrafficPolicy (eq .service.type "ClusterIP") }}
    {{- fail "endpoint.service.externalTrafficPolicy: a Service of type ClusterIP has none; choose endpoint.service.type NodePort or LoadBalancer" }}
  {{- end }}
  {{- if and (or .service.sourceRanges .service.loadBalancerClass) (ne .service.type "LoadBalancer") }}
    {{- fail "endpoint.service: sourceRanges and loadBalancerClass are for type LoadBalancer" }}
  {{- end }}
  {{- if and .ingress.tlsSecret (include "distorch.missing" (dict "root" $ "api" "v1" "kind" "Secret" "name" .ingress.tlsSecret)) }}
    {{- fail (printf "endpoint.ingress.tlsSecret: namespace %s has no secret %q; make it first" $.Release.Namespace .ingress.tlsSecret) }}
  {{- end }}
  {{- if .gateway.enabled }}
    {{- if not .gateway.parentRefs }}
      {{- fail "endpoint.gateway.parentRefs: name the gateway: [{name: NAME, namespace: NAMESPACE}]" }}
    {{- end }}
    {{- if not (include "distorch.endpoint.tlsRoute" $) }}
      {{- fail "endpoint.gateway: this cluster has no TLSRoute; install the Gateway API 1.5 or newer, or use endpoint.service or endpoint.ingress. For `helm template` add --api-versions gateway.networking.k8s.io/v1/TLSRoute" }}
    {{- end }}
  {{- end }}
{{- end }}
