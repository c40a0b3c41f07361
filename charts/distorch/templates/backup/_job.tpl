{{/* What makes a backup, as the spec of a job. */}}
{{- define "distorch.backup.job" -}}
{{- $name := printf "%s-backup" (include "distorch.name" .) }}
{{- $coordinator := printf "%s-coordinator-0" (include "distorch.name" .) -}}
backoffLimit: 20
template:
  metadata:
    labels: {{- include "distorch.selector" . | nindent 6 }}
      app.kubernetes.io/component: backup
  spec:
    {{- include "distorch.podSpec" . | nindent 4 }}
    restartPolicy: OnFailure
    {{- with include "distorch.placing" .Values.coordinator | trim }}{{ . | nindent 4 }}{{ end }}
    affinity:
      podAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {statefulset.kubernetes.io/pod-name: {{ $coordinator }}}
    containers:
      - name: backup
        image: {{ include "distorch.image" . | quote }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/distorch, backup, {{ if .Values.backup.results }}--results, {{ end }}--last, {{ int .Values.backup.last | quote }}, /backups]
        env: {{- include "distorch.env" . | nindent 10 }}
        resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 1Gi}}
        securityContext: {{- include "distorch.securityContext" . | nindent 10 }}
        volumeMounts:
          {{- include "distorch.volumeMounts" . | nindent 10 }}
          - {name: backups, mountPath: /backups}
    volumes:
      - {name: data, persistentVolumeClaim: {claimName: data-{{ $coordinator }}}}
      - {name: tmp, emptyDir: {}}
      - {name: backups, persistentVolumeClaim: {claimName: {{ .Values.backup.claim | default $name | quote }}}}
{{- end }}
