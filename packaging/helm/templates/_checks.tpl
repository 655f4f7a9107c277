{{/* Rejects combinations of values that the schema cannot explain well. */}}
{{- define "fairlock.checkValues" -}}
{{- $raft := eq .Values.mode "raft" }}
{{- if not .Values.mode }}
  {{- fail "mode is required: raft never grants a key twice, but stops without a majority of the pods; priority serves while one pod runs, but a crash or a partition can grant a key twice. An existing release has its mode in the annotation fairlock/mode of its StatefulSet" }}
{{- end }}
{{- if not .Values.auth.existingSecret }}
  {{- fail "auth.existingSecret is required: create a Secret with the keys secret, cluster_secret and admin_secret" }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" (include "fairlock.name" .)) }}
  {{- fail (printf "%q is not a valid name for a Service: set fullnameOverride" (include "fairlock.name" .)) }}
{{- end }}
{{- if and $raft (lt (int .Values.replicas) 3) }}
  {{- fail (printf "replicas is %v, but Raft mode needs at least 3 to keep its quorum while a pod restarts" .Values.replicas) }}
{{- end }}
{{- if and $raft (gt (int .Values.peerCount) (int .Values.replicas)) }}
  {{- fail "peerCount is only for priority mode: a Raft cluster does not form until all its peers run" }}
{{- end }}
{{- if and (or .Values.tls.caSecret .Values.tls.requireClientCertificates) (not .Values.tls.existingSecret) }}
  {{- fail "tls.caSecret and tls.requireClientCertificates need tls.existingSecret" }}
{{- end }}
{{- if and (eq (include "fairlock.adminScheme" .) "https") (not .Values.tls.existingSecret) }}
  {{- fail "settings.admin_tls needs tls.existingSecret" }}
{{- end }}
{{- if and .Values.prometheusRule.enabled (not .Values.serviceMonitor.enabled) }}
  {{- fail "prometheusRule needs serviceMonitor.enabled: without its job label, FairlockNoActiveNode would always fire" }}
{{- end }}
{{- range $label, $_ := include "fairlock.selector" . | fromYaml }}
  {{- if hasKey ($.Values.podLabels | default dict) $label }}
    {{- fail (printf "podLabels cannot set %s, which selects the pods" $label) }}
  {{- end }}
{{- end }}

{{- range $name, $value := .Values.settings }}
  {{- if regexMatch "secret|^users_file$|^insecure$" $name }}
    {{- fail (printf "settings.%s is not allowed: use the values under auth" $name) }}
  {{- else if hasPrefix "tls_" $name }}
    {{- fail (printf "settings.%s is not allowed: use the values under tls" $name) }}
  {{- else if has $name (list "cluster_mode" "peers" "node" "listen" "advertise" "admin" "data_dir" "ephemeral") }}
    {{- fail (printf "settings.%s is not allowed: the chart manages it" $name) }}
  {{- else if and $raft (eq $name "sync_standbys") }}
    {{- fail "settings.sync_standbys is only for priority mode" }}
  {{- end }}
{{- end }}

{{- /* Two or three times the budget (see docs/sizing.md), and one for connections. */}}
{{- $factor := ternary 4 3 $raft }}
{{- $limit := include "fairlock.memoryLimit" . | int64 }}
{{- if lt $limit 268435456 }}
  {{- fail (printf "resources.limits.memory is %v, but must be at least 256Mi" .Values.resources.limits.memory) }}
{{- end }}
{{- if gt (mul $factor (include "fairlock.maxMemory" .)) $limit }}
  {{- fail (printf "resources.limits.memory (%v) must be at least %d times settings.max_memory (%v) in %s mode" .Values.resources.limits.memory $factor .Values.settings.max_memory .Values.mode) }}
{{- end }}

{{- with .Values.recover }}
  {{- $pods := include "fairlock.peers" $ | replace (printf ".%s.svc:7420" $.Release.Namespace) "" | splitList "," }}
  {{- if and .pod (not (has .pod $pods)) }}
    {{- fail (printf "recover.pod is %q, but must be one of %s" .pod (join ", " $pods)) }}
  {{- else if and .confirm (not .pod) }}
    {{- fail "recover.confirm needs recover.pod: reset both after a recovery" }}
  {{- else if and .pod (ne $.Values.mode "raft") }}
    {{- fail "recover.pod needs mode=raft, because a recovery creates a Raft cluster" }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Returns "true" if a pod is ready. Takes the namespace and the pod's name. */}}
{{- define "fairlock.isReady" -}}
{{- range lookup "v1" "Pod" (index . 0) (index . 1) | dig "status" "conditions" list }}
  {{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
{{- end }}
{{- end }}

{{/* Compares the values with the running StatefulSet. `helm template` finds none. */}}
{{- define "fairlock.checkUpgrade" -}}
{{- $name := include "fairlock.name" . }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := dig "spec" "replicas" 0 $live | int }}
{{- if and $running .Values.upgradeChecks (not .Values.recover.pod) }}
  {{- $annotations := $live.metadata.annotations }}
  {{- $replicas := int .Values.replicas }}
  {{- $mode := get $annotations "fairlock/mode" }}
  {{- if ne $mode .Values.mode }}
    {{- fail (printf "the cluster runs in %s mode, and a rolling update cannot change that: see \"Recovering\" in docs/kubernetes.md" $mode) }}
  {{- end }}

  {{- /* A pod that its peers do not list is never ready, which blocks the update that would list it. */}}
  {{- if and (eq $mode "priority") (gt $replicas (get $annotations "fairlock/peer-count" | int)) }}
    {{- fail (printf "the running pods would reject new ones: first upgrade with replicas=%d and peerCount=%d" $running $replicas) }}
  {{- end }}
  {{- if and (eq $mode "raft") (le $replicas (div $running 2)) }}
    {{- fail (printf "%d of %d pods are no quorum: remove fewer members at a time" $replicas $running) }}
  {{- end }}

  {{- if ne (get $annotations "fairlock/pod-checksum") (include "fairlock.pod" . | sha256sum) }}
    {{- /* The only pod that stays would restart while a removed one may still grant locks. */}}
    {{- if and (eq $replicas 1) (gt $running 1) }}
      {{- fail (printf "this upgrade would stop all pods at once, and can lose locks: first upgrade with only replicas=1 and peerCount=%s" (get $annotations "fairlock/peer-count")) }}
    {{- end }}

    {{- /* Kubernetes may update parallel pods, last to first, without checking the earlier ones. */}}
    {{- $down := "" }}
    {{- range $ordinal := until (min $running $replicas | int) }}
      {{- $pod := printf "%s-%d" $name $ordinal }}
      {{- if not (include "fairlock.isReady" (list $.Release.Namespace $pod)) }}
        {{- $down = $pod }}
      {{- else if $down }}
        {{- fail (printf "pod %s is not ready, and this upgrade would also stop %s: repair it first, or set upgradeChecks=false" $down $pod) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
