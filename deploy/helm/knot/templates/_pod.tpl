{{/* What a server and the job that restores its volume have in common. Each takes a dict of `root` and `zone`. */}}

{{- define "knot.pod" -}}
{{- $values := .root.Values -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with $values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {name: {{ quote . }}}
  {{- end }}
{{- end }}
{{- with .zone.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .zone.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext: {{- toYaml $values.podSecurityContext | nindent 2 }}
{{- end }}

{{- define "knot.container" -}}
{{- $values := .root.Values -}}
image: {{ $values.image.repository }}:{{ $values.image.tag | default .root.Chart.AppVersion }}
imagePullPolicy: {{ $values.image.pullPolicy }}
env:
  {{- include "knot.env" . | nindent 2 }}
  {{- with $values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with $values.backup.s3.credentialsSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
resources: {{- toYaml .zone.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: data, mountPath: /var/lib/knot}
  - {name: key, mountPath: /run/knot, readOnly: true}
  {{- range $volume, $_ := include "knot.optionalSecrets" .root | fromJson }}
  - {name: {{ $volume }}, mountPath: /run/knot-{{ $volume }}, readOnly: true}
  {{- end }}
  {{- if $values.backup.claim }}
  - {name: backups, mountPath: /backups}
  {{- end }}
  {{- with $values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "knot.env" -}}
{{- $values := .root.Values }}
{{- $serviceUrl := printf "https://%s.$(POD_NAMESPACE).svc:%d" .zone.service (int $values.service.port) -}}
- name: POD_NAMESPACE
  valueFrom:
    fieldRef: {fieldPath: metadata.namespace}
- name: KNOT_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
- {name: KNOT_ZONE, value: {{ quote .zone.name }}}
- {name: KNOT_LISTEN, value: "[::]:3000"}
- {name: KNOT_URL, value: {{ .zone.url | default $serviceUrl | quote }}}
{{- with $values.wildcardDomain }}
- {name: KNOT_WILDCARD_DOMAIN, value: {{ quote . }}}
{{- end }}
{{- with $values.trustedProxies }}
- {name: KNOT_TRUSTED_PROXIES, value: {{ join "," . | quote }}}
{{- end }}
- {name: KNOT_TLS_SHARED, value: "true"}
- {name: KNOT_TLS_NAMES, value: {{ include "knot.certificateNames" .root | quote }}}
{{- if $values.acme.directory }}
{{ include "knot.acmeEnv" .root }}
{{- end }}
- {name: KNOT_CLUSTER_NAME, value: {{ quote $values.clusterName }}}
- {name: KNOT_CLUSTER_KEY_FILE, value: /run/knot/key}
- {name: KNOT_CLUSTER_BIND_ADDR, value: "[::]:3100"}
- {name: KNOT_CLUSTER_ADVERTISE_ADDR, value: "$(KNOT_NAME).{{ include "knot.name" .root }}-peers:3100"}
- {name: KNOT_CLUSTER_PEERS, value: {{ include "knot.peers" .root | quote }}}
{{- if $values.metrics.separatePort }}
- {name: KNOT_METRICS_LISTEN, value: "[::]:9300"}
{{- end }}
{{- with include "knot.backupEnv" $values.backup | trim }}
{{ . }}
{{- end }}
- {name: KNOT_SHUTDOWN_DELAY, value: 10s}
- {name: KNOT_LOG, value: json}
{{- end }}

{{/* Any server can place the order, so all have the names of all zones. */}}
{{- define "knot.acmeEnv" -}}
- {name: KNOT_TLS_ACME_DIRECTORY, value: {{ quote .Values.acme.directory }}}
- {name: KNOT_TLS_ACME_NAMES, value: {{ include "knot.publicHosts" . | fromJson | keys | sortAlpha | join "," | quote }}}
{{- with .Values.acme.email }}
- {name: KNOT_TLS_ACME_EMAIL, value: {{ quote . }}}
{{- end }}
{{- if .Values.acme.caSecret }}
- {name: KNOT_TLS_ACME_CA_FILE, value: /run/knot-acme-ca/ca.crt}
{{- end }}
{{- end }}

{{/* Takes the value `backup`. A restore needs the endpoint even if no backups are scheduled. */}}
{{- define "knot.backupEnv" -}}
{{- if or .s3.url .claim }}
- {name: KNOT_BACKUP_INTERVAL, value: {{ quote .interval }}}
- {name: KNOT_BACKUP_KEEP, value: {{ int .keep | quote }}}
{{- if .passphraseSecret }}
- {name: KNOT_BACKUP_PASSPHRASE_FILE, value: /run/knot-backup/passphrase}
{{- end }}
{{- end }}
{{- if .claim }}
- {name: KNOT_BACKUP_DIR, value: /backups}
{{- end }}
{{- with .s3.url }}
- {name: KNOT_BACKUP_S3_URL, value: {{ quote . }}}
{{- end }}
{{- with .s3.endpoint }}
- {name: KNOT_BACKUP_S3_ENDPOINT, value: {{ quote . }}}
{{- end }}
{{- with .s3.region }}
- {name: KNOT_BACKUP_S3_REGION, value: {{ quote . }}}
{{- end }}
{{- if .s3.caSecret }}
- {name: KNOT_BACKUP_S3_CA_FILE, value: /run/knot-s3-ca/ca.crt}
{{- end }}
{{- end }}

{{/* A JSON object that maps a volume's name to its secret. The volume NAME is mounted at /run/knot-NAME. */}}
{{- define "knot.optionalSecrets" -}}
{{- $backup := .Values.backup }}
{{- $secrets := dict }}
{{- range $volume, $secret := dict "acme-ca" .Values.acme.caSecret "backup" $backup.passphraseSecret "s3-ca" $backup.s3.caSecret }}
  {{- if $secret }}
    {{- $_ := set $secrets $volume $secret }}
  {{- end }}
{{- end }}
{{- toJson $secrets }}
{{- end }}

{{/* All volumes but `data`. */}}
{{- define "knot.volumes" -}}
{{- $values := .root.Values -}}
- name: key
  secret: {secretName: {{ $values.clusterKeySecret | default (include "knot.name" .root) | quote }}, defaultMode: 0440}
{{- range $volume, $secret := include "knot.optionalSecrets" .root | fromJson }}
- name: {{ $volume }}
  secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
{{- end }}
{{- with $values.backup.claim }}
- name: backups
  persistentVolumeClaim: {claimName: {{ quote . }}}
{{- end }}
{{- with $values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "knot.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .zone.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ .zone.storage.size }}}
{{- end }}
