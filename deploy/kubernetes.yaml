---
# Source: thrifty/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: thrifty
spec:
  # Any two nodes may be the majority of a key's owners, however large the ring is.
  maxUnavailable: 1
  selector:
    matchLabels: { app: thrifty }

---
# Source: thrifty/templates/config-map.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: thrifty
data:
  # Only the first start of the ring needs this number. In the pods' template, each change of it would restart them.
  THRIFTY_EXPECT: "3"

---
# Source: thrifty/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: thrifty
spec:
  # This name stands for the addresses of all nodes. They find each other by it before they are ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: thrifty }
  ports:
    - { name: thrifty, port: 9900 }
---
# Source: thrifty/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: thrifty-client
spec:
  # Clients use this name. It leaves out nodes that are starting, healing, draining or cut off.
  selector: { app: thrifty }
  ports:
    - { name: thrifty, port: 9900 }

---
# Source: thrifty/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: thrifty
  annotations:
    # By this, the chart knows whether an upgrade restarts the pods.
    checksum/pod: "0233a4c45482d3735a50363527b88449ad37b22a648026b9c1fca21552ee99fd"
spec:
  replicas: 3
  serviceName: thrifty
  # All nodes start at once. One alone would wait for the others.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: thrifty }
  template:
    metadata:
      labels: { app: thrifty }
    spec:
      # Each key has its copies on different machines.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: thrifty }
      automountServiceAccountToken: false
      # A service named thrifty could otherwise set THRIFTY_PORT, which is an option of the node.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      terminationGracePeriodSeconds: 60
      containers:
        - name: thrifty
          image: "localhost/thrifty:0.9.0"
          ports:
            - { name: thrifty, containerPort: 9900 }
          envFrom:
            - configMapRef: { name: thrifty }
          env:
            - { name: THRIFTY_PEER, value: thrifty }
            # By its name, a pod that has lost its volume finds the member that it was, and replaces it.
            - { name: THRIFTY_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: THRIFTY_TLS, value: /certs }
            # A stopping node stays in service until its clients have noticed. It keeps its keys.
            - { name: THRIFTY_DRAIN_FOR, value: 5s }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - name: THRIFTY_ALLOW_HOST
              value: "thrifty,thrifty-client,thrifty-client.$(NAMESPACE),thrifty-client.$(NAMESPACE).svc,thrifty-client.$(NAMESPACE).svc.cluster.local"
            # Sentinel gives this to clients of Redis. No certificate can have the pod's IP address.
            - name: THRIFTY_ADVERTISE_REDIS
              value: "$(THRIFTY_NAME).thrifty.$(NAMESPACE).svc:9900"
          # The other probes begin after this one has passed.
          startupProbe:
            httpGet: { path: /livez, port: thrifty, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 1800
          readinessProbe:
            httpGet: { path: /readyz, port: thrifty, scheme: HTTPS }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /livez, port: thrifty, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: certs, mountPath: /certs, readOnly: true }
      volumes:
        - name: certs
          secret: { secretName: "thrifty-node", defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
