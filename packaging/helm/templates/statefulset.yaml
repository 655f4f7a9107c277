{{- include "fairlock.checkValues" . }}
{{- include "fairlock.checkUpgrade" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "fairlock.metadata" (list . "" nil) | nindent 2 }}
  # Read by the checks of the next upgrade.
  annotations:
    fairlock/mode: {{ .Values.mode }}
    fairlock/peer-count: {{ include "fairlock.peerCount" . | quote }}
    fairlock/pod-checksum: {{ include "fairlock.pod" . | sha256sum | quote }}
spec:
  replicas: {{ if .Values.recover.pod }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ include "fairlock.name" . }}-headless
  selector:
    matchLabels: {{- include "fairlock.selector" . | nindent 6 }}
  # A Raft node is not ready without a majority, so starting in order would deadlock. In priority
  # mode, starting together lets the nodes compare their journals.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # Lets clients reconnect to a restarted pod before the next one stops.
  minReadySeconds: 10
  template:
    {{- include "fairlock.pod" . | nindent 4 }}
  # Immutable, so the labels have no version.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "fairlock.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
