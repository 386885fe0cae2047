# Apply with `kubectl apply -k` on this directory. See docs/operate/production.md.
apiVersion: v1
kind: Service
metadata: { name: longboat }
spec:
  clusterIP: None
  # A pod is ready only once it has caught up, and for that its peers must resolve its name.
  publishNotReadyAddresses: true
  selector: { app: longboat }
  ports: [{ name: raft, port: 7000 }]
---
apiVersion: v1
kind: Service
metadata: { name: longboat-clients }
spec:
  selector: { app: longboat }
  ports: [{ name: redis, port: 6379 }, { name: endpoint, port: 7100 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: longboat }
spec:
  podSelector: { matchLabels: { app: longboat } }
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app: longboat } } }]
      ports: [{ port: 7000 }, { port: 7100 }]
    # Front ends in any namespace. The endpoint also requires a certificate.
    - from: [{ namespaceSelector: {}, podSelector: { matchLabels: { longboat-client: "true" } } }]
      ports: [{ port: 7100 }]
    # For pods in other namespaces, add a namespaceSelector beside each podSelector below.
    - from: [{ podSelector: { matchLabels: { longboat-client: "true" } } }]
      ports: [{ port: 6379 }]
    - from: [{ podSelector: { matchLabels: { longboat-monitor: "true" } } }]
      ports: [{ port: 9100 }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: longboat }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: longboat } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: longboat }
spec:
  serviceName: longboat
  replicas: 3
  ordinals: { start: 1 }
  # No pod is ready without a quorum.
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: longboat } }
  template:
    metadata:
      labels: { app: longboat }
      annotations: { kubectl.kubernetes.io/default-container: host }
    spec:
      terminationGracePeriodSeconds: 120
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: { app: longboat } } }
      containers:
        - name: host
          image: YOUR_IMAGE
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: DEPLOYMENT_ID, value: "7" } # differs per cluster
            - { name: LONGBOAT_DATA_DIR, value: /data/current }
          command: [sh, /etc/longboat/start.sh]
          startupProbe: { httpGet: { path: /healthz, port: 9100 }, periodSeconds: 2, failureThreshold: 300 }
          livenessProbe: { httpGet: { path: /healthz, port: 9100 } }
          readinessProbe: { httpGet: { path: /readyz, port: 9100 }, periodSeconds: 1 }
          # Waits while another pod is down. The rest of the grace period is for closing the host.
          lifecycle: { preStop: { exec: { command: [longboat, drain, --wait, --timeout, 90s] } } }
          resources: { requests: { cpu: 2, memory: 4Gi }, limits: { memory: 4Gi } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: scripts, mountPath: /etc/longboat, readOnly: true }
            - { name: tls, mountPath: /tls, readOnly: true }
        # A front end for Redis clients. Without such clients, delete it, its two volumes and the port 6379.
        - name: redis
          image: YOUR_IMAGE
          command: [range_redis, --endpoints, "127.0.0.1:7100", --listen, "0.0.0.0:6379", --password-file, /password/password]
          args: [--tls-ca, /tls/ca.pem, --tls-cert, /tls/client-redis.pem, --tls-key, /tls/client-redis.key]
          readinessProbe: { tcpSocket: { port: 6379 }, periodSeconds: 1 }
          resources: { requests: { cpu: 1, memory: 1Gi }, limits: { memory: 1Gi } }
          volumeMounts:
            - { name: client-tls, mountPath: /tls, readOnly: true }
            - { name: password, mountPath: /password, readOnly: true }
      volumes:
        - { name: scripts, configMap: { name: longboat-start } }
        - { name: tls, secret: { secretName: longboat-tls } }
        - { name: client-tls, secret: { secretName: longboat-redis-tls } }
        - { name: password, secret: { secretName: longboat-password } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 50Gi } } }
