{{- with .Values.recover.pod -}}
{{- $common := $.Values.commonLabels | default dict -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job is immutable, so each step has its own name.
  name: {{ . }}-{{ if $.Values.recover.confirm }}recover{{ else }}preview{{ end }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- set (merge (include "fairlock.labels" $ | fromYaml) $common) "app.kubernetes.io/component" "recover" | toYaml | nindent 4 }}
  {{- if $.Values.recover.confirm }}
  annotations:
    # Unlike an ordinary resource, this hook does not run again in a `helm rollback`.
    helm.sh/hook: post-install,post-upgrade
  {{- end }}
spec:
  {{- if $.Values.recover.confirm }}
  # Helm leaves a hook in place, and its pod would keep the volume from being deleted.
  ttlSecondsAfterFinished: 3600
  {{- end }}
  # The command refuses the volume until the server has stopped.
  backoffLimit: 4
  template:
    metadata:
      # The Services and the disruption budget must not select this pod.
      labels: {{- set (merge (include "fairlock.selector" $ | fromYaml) $common) "app.kubernetes.io/component" "recover" | toYaml | nindent 8 }}
    spec:
      {{- include "fairlock.podFields" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: recover
          {{- include "fairlock.containerFields" $ | nindent 10 }}
          args:
            - recover
            - --data-dir=/data
            - --node={{ . }}.{{ $.Release.Namespace }}.svc:7420
            {{- if $.Values.recover.confirm }}
            - --yes
            {{- end }}
          volumeMounts:
            - name: data
              mountPath: /data
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-{{ . }}
{{- end }}
