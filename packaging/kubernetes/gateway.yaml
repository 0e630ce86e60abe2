# Forebay as a service in front of an etcd that is reached at https://etcd.etcd.svc:2379. Certificates are in the secret
# forebay-tls (tls.crt, tls.key for clients; ca.crt, client.crt, client.key towards etcd), the policy in a ConfigMap.
# client.crt must have no common name, because an etcd with auth would run every client's calls as that user.
#   kubectl apply -f gateway.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: forebay
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: forebay
  namespace: forebay
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: forebay-policy
  namespace: forebay
data:
  policy.yaml: |
    apiVersion: forebay.dev/v1beta1
    kind: TrafficPolicy
    metadata: {name: control-plane}
    spec:
      priorityLevels:
        - {name: workload, shares: 30}
      flowRules:
        - name: default
          matchingPrecedence: 9000
          mode: Shadow
          match: {}
          priorityLevel: workload
          limits: {requests: 500/s, burst: 1000}
          onLimit: Queue
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: forebay
  namespace: forebay
  labels: {app.kubernetes.io/name: forebay}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: forebay}
  template:
    metadata:
      labels: {app.kubernetes.io/name: forebay}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
    spec:
      serviceAccountName: forebay
      automountServiceAccountToken: false
      # The gateway would warn about the FOREBAY_* variables of its own Service.
      enableServiceLinks: false
      # Longer than open requests may take once it was told to stop.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: forebay}
      containers:
        - name: gateway
          image: forebay:0.1.0
          args:
            - gateway
            - --endpoints=https://etcd.etcd.svc:2379
            - --cacert=/tls/ca.crt
            - --cert=/tls/client.crt
            - --key=/tls/client.key
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://forebay.forebay.svc:2379
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
            # Clients need the certificates that etcd requires. Otherwise, any pod could use the gateway's.
            - --trusted-ca-file=/tls/ca.crt
            - --client-cert-auth
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --policy=/policy/policy.yaml
            # As in the etcd of a control plane. With rare notifications, API servers list again after a restart.
            - --watch-progress-notify-interval=5s
            - --mirror-max-bytes=1GiB
            - --memory-limit=512MiB
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            # The check asks etcd. With the default of one second, a slow etcd would make all gateways unready at once.
            timeoutSeconds: 15
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 15
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2560Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: policy, mountPath: /policy, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: forebay-tls}
        - name: policy
          configMap: {name: forebay-policy}
---
apiVersion: v1
kind: Service
metadata:
  name: forebay
  namespace: forebay
  labels: {app.kubernetes.io/name: forebay}
spec:
  selector: {app.kubernetes.io/name: forebay}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: forebay
  namespace: forebay
spec:
  minAvailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: forebay}
