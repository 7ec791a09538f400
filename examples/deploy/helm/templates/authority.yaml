{{- $existing := lookup "v1" "Secret" "ckptfs" "ckptfs-authority" }}
{{- /* Each revision repeats the Secret: Helm 3 cannot roll back to an object that the current revision lacks. */}}
{{- if or (include "ckptfs.owns" (list . $existing)) (and (include "ckptfs.hasEtcd" .) .Values.createAuthority (not $existing)) }}
apiVersion: v1
kind: Secret
metadata:
  name: ckptfs-authority
  namespace: ckptfs
  annotations:
    # Upgrades and an uninstall leave it in place: running pods trust only this authority.
    helm.sh/resource-policy: keep
data:
  {{- if $existing }}
  {{- toYaml $existing.data | nindent 2 }}
  {{- else }}
  {{- $authority := genCA "ckptfs authority" 3650 }}
  ca.pem: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
  {{- end }}
{{- end }}
