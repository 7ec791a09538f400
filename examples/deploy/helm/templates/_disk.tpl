{{- /* The directory on the local disk, or nothing. Checks `disk` and `diskSize`, which --reuse-values may leave unset. */ -}}
{{- define "ckptfs.disk" -}}
{{- $path := .Values.disk | default "" | toString }}
{{- $size := .Values.diskSize | default "" | toString }}
{{- if regexMatch `(?m)^\s*disk(_size)?\s*=` (.Values.config | default "") }}
{{- fail "config: the pod would not see a disk that is set here: use the values disk and diskSize" }}
{{- end }}
{{- if and $size (not $path) }}
{{- fail "diskSize: there is no disk: set disk to a directory, or remove diskSize" }}
{{- end }}
{{- if not (regexMatch `^(|([1-9]\d?(\.\d+)?|100)%|[1-9]\d*(\.\d+)?[MGT](i|iB)?)$` $size) }}
{{- fail (printf "diskSize %q: write a size such as 2Ti, or a percentage of the free space such as 80%%" $size) }}
{{- end }}
{{- if $path }}
{{- if or (not (regexMatch `^/[\w./@+-]+$` $path)) (contains "/../" (print $path "/")) (eq (clean $path) "/") }}
{{- fail (printf "disk %q: write the absolute path of a directory, such as /mnt/nvme/ckptfs" $path) }}
{{- end }}
{{- $path = clean $path }}
{{- /* The pod has the directory at the node's path. Other pods mount the first three; the rest it would hide. */}}
{{- range list "/mnt/ckptfs" "/run/ckptfs" (clean .Values.kubeletDir) "/etc/ckptfs" "/opt/ckptfs" "/var/lib/ckptfs-node" }}
{{- if or (hasPrefix (print . "/") (print $path "/")) (hasPrefix (print $path "/") (print . "/")) }}
{{- fail (printf "disk %q: overlaps %s, which has another use: choose a directory of its own" $path .) }}
{{- end }}
{{- end }}
{{- $path }}
{{- end }}
{{- end }}
