{{/* The limit leaves room for suffixes within the 63 characters of a label. */}}
{{- define "fairlock.name" -}}
{{- $name := ternary .Release.Name (printf "%s-fairlock" .Release.Name) (contains "fairlock" .Release.Name) }}
{{- .Values.fullnameOverride | default $name | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- define "fairlock.selector" -}}
app.kubernetes.io/name: fairlock
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: server
{{- end }}

{{- define "fairlock.labels" -}}
{{ include "fairlock.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Takes the root context, a suffix for the name, and further labels. */}}
{{- define "fairlock.metadata" -}}
{{- $root := index . 0 -}}
name: {{ include "fairlock.name" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- merge (include "fairlock.labels" $root | fromYaml) (index . 2 | default dict) ($root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- end }}

{{- define "fairlock.peerCount" -}}
{{ max .Values.replicas .Values.peerCount }}
{{- end }}

{{/* The addresses of the pods, highest priority first. */}}
{{- define "fairlock.peers" -}}
{{- range $ordinal := until (include "fairlock.peerCount" . | int) }}
{{- if $ordinal }},{{ end }}{{ include "fairlock.name" $ }}-{{ $ordinal }}.{{ $.Release.Namespace }}.svc:7420
{{- end }}
{{- end }}

{{/* The Prometheus job, which separates this release's series from those of others. */}}
{{- define "fairlock.job" -}}
{{ .Release.Namespace }}/{{ include "fairlock.name" . }}
{{- end }}

{{/* Converts a Kubernetes quantity or a fairlock size to bytes. Takes a name and the value. */}}
{{- define "fairlock.bytes" -}}
{{- $text := index . 1 | toJson | trimAll "\"" }}
{{- $number := regexFind "^[0-9]+(\\.[0-9]+)?" $text }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 }}
{{- $unit := get $units (trimPrefix $number $text | replace "iB" "i") }}
{{- if not (and $number $unit) }}
{{- fail (printf "%s: %q is not a size" (index . 0) $text) }}
{{- end }}
{{- mulf $number $unit | int64 }}
{{- end }}

{{- define "fairlock.memoryLimit" -}}
{{ include "fairlock.bytes" (list "resources.limits.memory" .Values.resources.limits.memory) }}
{{- end }}

{{- define "fairlock.maxMemory" -}}
{{- $default := div (include "fairlock.memoryLimit" .) 4 }}
{{- include "fairlock.bytes" (list "settings.max_memory" (dig "max_memory" $default (.Values.settings | default dict))) }}
{{- end }}

{{/* The fields that the server's pods share with the recovery job's. */}}
{{- define "fairlock.podFields" -}}
automountServiceAccountToken: false
# Service links would inject unrelated FAIRLOCK_* variables.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $.Values $field }}
{{ $field }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{- define "fairlock.containerFields" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The protocol of the admin port: http or https. */}}
{{- define "fairlock.adminScheme" -}}
{{- if (.Values.settings | default dict).admin_tls }}https{{ else }}http{{ end }}
{{- end }}
