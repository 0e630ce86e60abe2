# Forebay beside the etcd of a control plane that kubeadm set up, as a static pod. On each control plane node:
#   forebay policy default --for kubernetes > /etc/kubernetes/forebay-policy.yaml
#   cp kubeadm-sidecar.yaml /etc/kubernetes/manifests/forebay.yaml
#   curl -s http://127.0.0.1:23811/readyz
# and then in /etc/kubernetes/manifests/kube-apiserver.yaml: --etcd-servers=https://127.0.0.1:23790
# The way back is that one line. docs/KUBERNETES.md says how to keep it through `kubeadm upgrade`.
apiVersion: v1
kind: Pod
metadata:
  name: forebay
  namespace: kube-system
  labels: {component: forebay, tier: control-plane}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: forebay
      image: forebay:0.1.0
      imagePullPolicy: IfNotPresent
      args:
        - gateway
        # Endpoints and certificates are what the API server's own manifest says.
        - --from-kubeadm=/etc/kubernetes
        - --policy=/etc/kubernetes/forebay-policy.yaml
        # Only counts what the policy would refuse. Remove this line to enforce it.
        - --shadow
      startupProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: 23811}
        periodSeconds: 1
        failureThreshold: 60
      readinessProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: 23811}
        timeoutSeconds: 15
      livenessProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: 23811}
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 8
      resources:
        requests: {cpu: 100m, memory: 256Mi}
      securityContext:
        # kubeadm's keys are readable for root alone.
        runAsUser: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL], add: [DAC_READ_SEARCH]}
      volumeMounts:
        - {name: kubernetes, mountPath: /etc/kubernetes, readOnly: true}
  volumes:
    - name: kubernetes
      hostPath: {path: /etc/kubernetes, type: Directory}
