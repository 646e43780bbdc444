# A cluster of three nodes, for Kubernetes 1.30 or newer. Replace `image`, and the sizes of the memory and of the
# volumes. Create the secrets kv-tls and kv-tokens, as docs/deploy.md shows. Then:
#
#     kubectl apply -f kv-daemon/deploy/kubernetes.yaml
#     kubectl exec kv-0 -- kv cluster-status
#
# Clients use https://kv:8001, with the CA and a token. After a change of the image or the settings, run
#
#     kv-daemon/deploy/kubernetes-update kv-daemon/deploy/kubernetes.yaml

apiVersion: v1
kind: Service
metadata:
  name: kv
  labels: {app: kv}
spec:
  selector: {app: kv}
  ports:
    # Nodes upgrade their connections from HTTP, which a service mesh allows only on a port for TCP.
    - {name: http, port: 8001, appProtocol: tcp}
---
# Gives each node a name that stays the same, such as kv-0.kv-nodes.
apiVersion: v1
kind: Service
metadata:
  name: kv-nodes
  labels: {app: kv}
spec:
  clusterIP: None
  # The nodes have to find each other before they are ready: they are ready only when they have a leader.
  publishNotReadyAddresses: true
  selector: {app: kv}
  ports:
    - {name: http, port: 8001, appProtocol: tcp}
    - {name: metrics, port: 9001, appProtocol: http}
---
# Without this, an upgrade of the machines may stop a majority of the nodes at the same time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels: {app: kv}
spec:
  serviceName: kv-nodes
  # Change the number here, and not with `kubectl scale`: the next `kubectl apply` would undo that.
  replicas: 3
  # At the first start every node waits for the others, so all of them have to start together.
  podManagementPolicy: Parallel
  # A rolling update would stop kv-2 while kv-0 is down, and it ignores the disruption budget. The script
  # kubernetes-update replaces the pods instead. The null removes what Kubernetes has added to an older manifest.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: kv}
  template:
    metadata:
      labels: {app: kv}
    spec:
      # Otherwise the service `kv` sets KV_PORT to a URL, and the nodes do not start.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Two nodes on one machine would fail together, and with them the majority. To try this on fewer than three
      # machines, use preferredDuringSchedulingIgnoredDuringExecution.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kv}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kv}
      securityContext:
        runAsNonRoot: true
        # On OpenShift, delete these three lines.
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The node stops in less than 5 seconds after the pause of preStop.
      terminationGracePeriodSeconds: 30
      containers:
        - name: kv
          image: kv-daemon:0.8.0
          ports:
            - {name: http, containerPort: 8001}
            # For probes and metrics. It needs neither TLS nor a token, and serves no keys.
            - {name: metrics, containerPort: 9001}
          env:
            - name: KV_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: KV_METRICS_PORT
              value: "9001"
            # Replace cluster.local if your Kubernetes has another domain. With a low `ndots`, only full names are found.
            - name: NODES
              value: kv-nodes.$(NAMESPACE).svc.cluster.local:8001
            - name: KV_ADVERTISE
              value: $(KV_ID).$(NODES)
            # The first three nodes. If you add replicas later, add them with `kv member add`.
            - name: KV_PEERS
              value: kv-0.$(NODES),kv-1.$(NODES),kv-2.$(NODES)
            # One certificate serves for clients and for the other nodes.
            - name: KV_TLS_CERT
              value: /tls/tls.crt
            - name: KV_TLS_KEY
              value: /tls/tls.key
            - name: KV_PEER_CERT
              value: /tls/tls.crt
            - name: KV_PEER_KEY
              value: /tls/tls.key
            - name: KV_PEER_CA
              value: /tls/ca.crt
            - name: KV_AUTH_FILE
              value: /auth/tokens
            # For `kubectl exec kv-0 -- kv`.
            - name: KV_SERVER
              value: https://$(KV_ADVERTISE)
            - name: KV_CA
              value: /tls/ca.crt
            - name: KV_TOKEN
              valueFrom: {secretKeyRef: {name: kv-tokens, key: operator-token}}
          # By default, keys and values may take half of the memory limit, and the node keeps all else within the other
          # half. Give it at least 512Mi. There is no limit for the CPU, because a
          # node that is paused loses its leadership.
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          # Does not depend on other nodes. Reading a large log does not make it fail.
          livenessProbe:
            httpGet: {path: "/livez", port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          # A node with a full disk stays in the service, because it serves reads and the deletes that make room.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=storage", port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # `kubectl describe pod` then says why a node does not start.
          terminationMessagePolicy: FallbackToLogsOnError
          lifecycle:
            # Clients stop using this node before it refuses their requests. It then transfers leadership by itself.
            preStop:
              sleep: {seconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /tls}
            - {name: auth, mountPath: /auth}
      volumes:
        - {name: tls, secret: {secretName: kv-tls, defaultMode: 0440}}
        - {name: auth, secret: {secretName: kv-tokens, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # docs/deploy.md says how much data fits, and how to grow the volumes: `kubectl apply` cannot change this size.
        # The time of a sync decides the latency of writes, so choose a storageClassName with SSDs.
        resources:
          requests: {storage: 10Gi}
