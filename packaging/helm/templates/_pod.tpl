{{/* The server's pod template. Any change to its output restarts the pods. */}}
{{- define "fairlock.pod" -}}
{{- $selector := include "fairlock.selector" . | fromYaml }}
{{- $scheme := include "fairlock.adminScheme" . | upper }}
{{- $host := ternary "[::]" "0.0.0.0" (eq .Values.ipv6 true) -}}
metadata:
  labels: {{- merge (dict) $selector (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  {{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
  {{- /* A Raft node stores its members, so only priority mode restarts for a new list. */}}
  {{- if eq .Values.mode "priority" }}
  {{- $_ := set $annotations "fairlock/peer-count" (include "fairlock.peerCount" .) }}
  {{- end }}
  {{- with $annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "fairlock.podFields" . | nindent 2 }}
  terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
  affinity:
    {{- with .Values.nodeAffinity }}
    nodeAffinity: {{- toYaml . | nindent 6 }}
    {{- end }}
    podAntiAffinity:
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
      {{- if eq .Values.podAntiAffinity "hard" }}
      requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 8 }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {{- toYaml $term | nindent 12 }}
      {{- end }}
  topologySpreadConstraints:
    {{- with .Values.topologySpreadConstraints }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- toYaml $selector | nindent 10 }}
    {{- end }}
  containers:
    - name: fairlock
      {{- include "fairlock.containerFields" . | nindent 6 }}
      # Unlike a ConfigMap, arguments change one pod at a time, so a wrong setting stops only one.
      args:
        - serve
        - --cluster-mode={{ .Values.mode }}
        - --node=$(POD_NAME).{{ .Release.Namespace }}.svc:7420
        - --listen={{ $host }}:7420
        - --admin={{ $host }}:7429
        - --data-dir=/data
        - --max-memory={{ include "fairlock.maxMemory" . }}
        - --cluster-secret-file=/etc/fairlock/auth/cluster_secret
        - --admin-secret-file=/etc/fairlock/auth/admin_secret
        {{- if .Values.auth.usersSecret }}
        - --users-file=/etc/fairlock/users/users.toml
        {{- end }}
        {{- if .Values.tls.existingSecret }}
        - --tls-cert=/etc/fairlock/tls/tls.crt
        - --tls-key=/etc/fairlock/tls/tls.key
        - --tls-ca=/etc/fairlock/ca/ca.crt
        {{- end }}
        {{- if .Values.tls.requireClientCertificates }}
        - --tls-client-ca=/etc/fairlock/ca/ca.crt
        {{- end }}
        {{- $settings := omit (.Values.settings | default dict) "max_memory" }}
        {{- /* A flooding connection buffers up to 64 KiB, which max_memory does not count. */}}
        {{- if not (hasKey $settings "max_connections") }}
        {{- $_ := set $settings "max_connections" (div (include "fairlock.memoryLimit" .) 262144) }}
        {{- end }}
        {{- range $name, $value := $settings }}
        {{- /* toJson prints large numbers without an exponent. */}}
        - {{ printf "--%s=%s" (replace "_" "-" $name) (toJson $value | trimAll "\"") | quote }}
        {{- end }}
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: FAIRLOCK_PEERS
          valueFrom:
            configMapKeyRef:
              name: {{ include "fairlock.name" . }}
              key: servers
        - name: FAIRLOCK_SECRET_FILE
          value: /etc/fairlock/auth/secret
        # The rest configures commands that are run with `kubectl exec`.
        - name: FAIRLOCK_SERVERS
          value: $(FAIRLOCK_PEERS)
        {{- if .Values.tls.existingSecret }}
        - name: FAIRLOCK_CA_FILE
          value: /etc/fairlock/ca/ca.crt
        {{- end }}
        {{- if .Values.tls.requireClientCertificates }}
        - name: FAIRLOCK_CERT_FILE
          value: /etc/fairlock/tls/tls.crt
        - name: FAIRLOCK_KEY_FILE
          value: /etc/fairlock/tls/tls.key
        {{- end }}
      ports:
        - name: fairlock
          containerPort: 7420
        - name: admin
          containerPort: 7429
      # /healthz does not depend on the peers, so a pod that waits for them is not restarted. The
      # startup probe allows five minutes for loading the data.
      startupProbe:
        httpGet: {path: /healthz, port: admin, scheme: {{ $scheme -}} }
        periodSeconds: 2
        timeoutSeconds: 3
        failureThreshold: 150
      livenessProbe:
        httpGet: {path: /healthz, port: admin, scheme: {{ $scheme -}} }
        periodSeconds: 10
        timeoutSeconds: 3
        failureThreshold: 3
      # Ready means active or synced, so updates and evictions wait for replication.
      readinessProbe:
        httpGet: {path: /readyz, port: admin, scheme: {{ $scheme -}} }
        periodSeconds: 2
        timeoutSeconds: 3
        failureThreshold: 1
      {{- $secrets := dict "auth" (list .Values.auth.existingSecret "secret" "cluster_secret" "admin_secret") }}
      {{- with .Values.auth.usersSecret }}
      {{- $_ := set $secrets "users" (list . "users.toml") }}
      {{- end }}
      {{- with .Values.tls.existingSecret }}
      {{- $_ := set $secrets "tls" (list . "tls.crt" "tls.key") }}
      {{- $_ := set $secrets "ca" (list ($.Values.tls.caSecret | default .) "ca.crt") }}
      {{- end }}
      # No subPath: the kubelet updates only whole directories.
      volumeMounts:
        - name: data
          mountPath: /data
        {{- range $name, $_ := $secrets }}
        - name: {{ $name }}
          mountPath: /etc/fairlock/{{ $name }}
          readOnly: true
        {{- end }}
  volumes:
    {{- range $name, $secret := $secrets }}
    - name: {{ $name }}
      secret:
        secretName: {{ first $secret | quote }}
        # 0440
        defaultMode: 288
        # With a list of keys, the pod's events name a missing one.
        items:
          {{- range rest $secret }}
          - {key: {{ . }}, path: {{ . }}}
          {{- end }}
    {{- end }}
{{- end }}
