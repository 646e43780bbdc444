# The image that kv-daemon/operator/Dockerfile builds.
image: kv-operator:0.8.0
imagePullSecrets: []

# The only namespace in which the operator works and has rights. If empty, it works in all of them.
watchNamespace: ""
# The only secrets that the operator may read. If empty, it may read any whose name it knows.
secretNames: []

resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 256Mi}
nodeSelector: {}
tolerations: []
podLabels: {}
podAnnotations: {}

# The user is that of the image, unless the platform assigns one, as OpenShift does.
podSecurityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
