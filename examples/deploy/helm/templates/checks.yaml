{{- if ne .Release.Namespace "ckptfs" }}
{{- fail "the chart's objects and certificates name their namespace: install with --namespace ckptfs" }}
{{- end }}
{{- with lookup "v1" "ConfigMap" "ckptfs" "ckptfs" }}
{{- $wasAuto := contains `cluster = "auto"` (dig "data" "ckptfs.toml" "" .) }}
{{- if eq $wasAuto (not (empty (include "ckptfs.hasEtcd" $))) }}
{{- fail "etcd.image, etcd.url: running nodes cannot change between an etcd and cluster auto: keep these values, or uninstall first (docs/internals/deployment.md#an-etcd-apart-from-the-nodes)" }}
{{- end }}
{{- end }}
