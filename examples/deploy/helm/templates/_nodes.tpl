{{- /*
Values that release 0.8.0 lacked are unset after `helm upgrade --reuse-values`, so their defaults are in the templates.
That release required etcd.image or etcd.url. So the values alone tell an upgrade from it, also without `lookup`.
*/ -}}

{{- /* Not empty if the nodes use an etcd that they do not run themselves, and so need the signer. */ -}}
{{- define "ckptfs.hasEtcd" -}}
{{- if or .Values.etcd.image .Values.etcd.url }}true{{ end }}
{{- end }}

{{- define "ckptfs.nodeSelector" -}}
{{- range $label, $value := .Values.nodeSelector | default (dict "ckptfs.io/node" "true") }}
{{ $label }}: {{ $value | toString | quote }}
{{- end }}
{{- end }}

{{- /* The part of a pod's spec that chooses the nodes with a mount. */ -}}
{{- define "ckptfs.nodes" -}}
nodeSelector:
  {{- include "ckptfs.nodeSelector" . | trim | nindent 2 }}
tolerations:
  {{- if and (include "ckptfs.hasEtcd" .) (not .Values.tolerations) }}
  # As in release 0.8.0, whose nodes may have any taint.
  - operator: Exists
  {{- else }}
  # Not karpenter.sh/disrupted: Karpenter neither stops nor awaits a pod that tolerates it.
  - {operator: Exists, effect: NoExecute}
  - {operator: Exists, key: node.kubernetes.io/not-ready}
  - {operator: Exists, key: nvidia.com/gpu}
  - {operator: Exists, key: aws.amazon.com/neuron}
  - {operator: Exists, key: sagemaker.amazonaws.com/node-health-status}
  {{- with .Values.tolerations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- end }}
{{- end }}

{{- /* Node selector terms for the nodes without a mount. A node needs to match only one. */ -}}
{{- define "ckptfs.otherNodes" -}}
{{- $terms := list }}
{{- range $label, $value := include "ckptfs.nodeSelector" . | fromYaml }}
{{- $terms = append $terms (dict "matchExpressions" (list (dict "key" $label "operator" "NotIn" "values" (list $value)))) }}
{{- end }}
{{- toYaml $terms }}
{{- end }}

{{- /* Shell code. The kubelet does this only for the class system-node-critical, which preempts. */ -}}
{{- define "ckptfs.avoidOomKill" -}}
# When the node is short of memory, the kernel kills other pods first.
echo -997 2>/dev/null >/proc/self/oom_score_adj
{{- end }}
