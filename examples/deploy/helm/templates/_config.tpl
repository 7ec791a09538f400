{{- define "ckptfs.toml" -}}
mode = "1777"              # pods can save as any user
durable = {{ required "set bucket to s3://BUCKET/PREFIX" .Values.bucket | quote }}
{{- if include "ckptfs.hasEtcd" . }}
cluster = {{ .Values.etcd.url | default "etcds://etcd-0.etcd.ckptfs.svc:2379,etcd-1.etcd.ckptfs.svc:2379,etcd-2.etcd.ckptfs.svc:2379" | quote }}
tls = "/etc/ckptfs/tls"
{{- else }}
cluster = "auto"
state_dir = "/var/lib/ckptfs-node/ckpt"
{{- end }}
metrics = "0.0.0.0:9469"
log_format = "json"
lease_s = {{ .Values.leaseSeconds }}
stop_grace_s = {{ .Values.stopGraceSeconds }}
{{- with include "ckptfs.disk" . }}
disk = {{ . | quote }}
{{- end }}
{{- with .Values.diskSize }}
disk_size = {{ . | quote }}
{{- end }}
{{- with .Values.config }}
{{ . | trim }}
{{- end }}
{{- end }}
