{{/* The bucket of the shared blob store, or nothing. `helm upgrade --reuse-values` may lack comfyui.s3. */}}
{{- define "distorch.s3.bucket" -}}
{{- if .Values.comfyui.enabled }}{{ dig "s3" "bucket" "" .Values.comfyui }}{{ end }}
{{- end }}

{{/* The bucket's settings. Credentials are files, so that a rotated Secret needs no restart. */}}
{{- define "distorch.s3.env" -}}
{{- with .Values.comfyui.s3 }}
- {name: DISTORCH_COMFY_S3_BUCKET, value: {{ .bucket | quote }}}
- {name: DISTORCH_COMFY_S3_ENDPOINT, value: {{ .endpoint | quote }}}
{{- with .prefix }}
- {name: DISTORCH_COMFY_S3_PREFIX, value: {{ . | quote }}}
{{- end }}
{{- with .region }}
- {name: DISTORCH_COMFY_S3_REGION, value: {{ . | quote }}}
{{- end }}
- {name: DISTORCH_COMFY_S3_ACCESS_KEY_FILE, value: /var/run/secrets/s3/AWS_ACCESS_KEY_ID}
- {name: DISTORCH_COMFY_S3_SECRET_KEY_FILE, value: /var/run/secrets/s3/AWS_SECRET_ACCESS_KEY}
{{- if .caSecret }}
- {name: DISTORCH_COMFY_S3_CA_FILE, value: /var/run/secrets/s3/ca.crt}
{{- end }}
{{- end }}
{{- end }}

{{- define "distorch.s3.volume" -}}
{{- if include "distorch.s3.bucket" . }}
- name: s3
  projected:
    defaultMode: 0440
    sources:
      - secret:
          name: {{ .Values.comfyui.s3.secret | quote }}
          items:
            - {key: AWS_ACCESS_KEY_ID, path: AWS_ACCESS_KEY_ID}
            - {key: AWS_SECRET_ACCESS_KEY, path: AWS_SECRET_ACCESS_KEY}
      {{- with .Values.comfyui.s3.caSecret }}
      - secret: {name: {{ . | quote }}, items: [{key: ca.crt, path: ca.crt}]}
      {{- end }}
{{- end }}
{{- end }}

{{- define "distorch.s3.volumeMount" -}}
{{- if include "distorch.s3.bucket" . }}
- {name: s3, mountPath: /var/run/secrets/s3, readOnly: true}
{{- end }}
{{- end }}
