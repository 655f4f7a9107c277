{{- if .Values.serviceMonitor.enabled }}
{{- /* The operator would ignore this monitor, and report that only in its own log and events. */}}
{{- $key := .Values.serviceMonitor.secretKey }}
{{- with lookup "v1" "Secret" .Release.Namespace (.Values.auth.existingSecret | default "-") }}
{{- if not (dig "data" $key "" .) }}
{{- fail (printf "serviceMonitor.secretKey: the Secret %s has no key %s" .metadata.name $key) }}
{{- end }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "fairlock.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "fairlock.selector" . | nindent 6 }}
      fairlock/metrics: "true"
  endpoints:
    - port: admin
      path: /metrics
      {{- $scheme := include "fairlock.adminScheme" . }}
      scheme: {{ $scheme }}
      {{- if eq $scheme "https" }}
      tlsConfig:
        # Prometheus connects to a pod's IP address, which is not in the certificate.
        serverName: {{ include "fairlock.name" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret:
            name: {{ .Values.tls.caSecret | default .Values.tls.existingSecret | quote }}
            key: ca.crt
      {{- end }}
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        type: Bearer
        credentials:
          name: {{ .Values.auth.existingSecret | quote }}
          key: {{ quote $key }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ include "fairlock.job" . }}
        # Unlike its IP address, a pod's name survives a restart.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
