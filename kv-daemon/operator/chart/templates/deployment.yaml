{{- $labels := dict "app.kubernetes.io/name" "kv-operator" "app.kubernetes.io/instance" .Release.Name -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ quote .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  # Clusters serve without the operator, so one is enough, and there is no election among several.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels:
        {{- range $name, $value := merge (dict) $labels (default (dict) .Values.podLabels) }}
        {{ quote $name }}: {{ quote $value }}
        {{- end }}
      annotations:
        {{- range $name, $value := .Values.podAnnotations }}
        {{ quote $name }}: {{ quote $value }}
        {{- end }}
    spec:
      serviceAccountName: {{ quote .Release.Name }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      containers:
        - name: operator
          image: {{ .Values.image | quote }}
          args:
            - --probe-port=8080
            {{- with .Values.watchNamespace }}
            - {{ print "--namespace=" . | quote }}
            {{- end }}
          ports:
            - {name: probe, containerPort: 8080}
          readinessProbe: {httpGet: {path: /, port: probe}, timeoutSeconds: 5, periodSeconds: 5}
          livenessProbe: {httpGet: {path: /, port: probe}, timeoutSeconds: 5, failureThreshold: 12}
          resources: {{ toJson .Values.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        # Holds the public certificate of a cluster's CA for a moment.
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
