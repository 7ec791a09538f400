{{- if ne .Release.Namespace "ckptfs" }}
{{- fail "the names in certificates contain the namespace: install with --namespace ckptfs" }}
{{- end }}
{{- if and .Values.createAuthority (not (lookup "v1" "Secret" "ckptfs" "ckptfs-authority")) }}
{{- $authority := genCA "ckptfs authority" 3650 }}
apiVersion: v1
kind: Secret
metadata:
  name: ckptfs-authority
  namespace: ckptfs
  annotations:
    # Upgrades and an uninstall leave it in place: running pods trust only this authority.
    helm.sh/resource-policy: keep
data:
  ca.pem: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
{{- end }}
