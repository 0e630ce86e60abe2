# Protects the etcd of a Kubernetes control plane. The names in their certificates identify the clients. If your API
# servers use another name, change `subjects` below (`forebay top` shows the names in use).
# If their `--etcd-prefix` is not /registry, replace that too. With more slashes, raise the numbers in prefix/N and segment(N).
# Set `mode: Shadow` first, and look at `forebay policy status` to see which requests would be refused.
apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
metadata: {name: kubernetes}
spec:
  mode: Enforce
  priorityLevels:
    # Node heartbeats and leader election. A late renewal makes healthy nodes and controllers look dead.
    - {name: heartbeats, shares: 20, lendable: 0%, queues: 16, handSize: 4, queueLength: 512}
    - {name: workload, shares: 55, lendable: 50%, queues: 128, queueLength: 512}
    # Lists of many objects. Only a few run at a time, even if the cluster is idle.
    - {name: lists, shares: 15, borrowing: 100%, queueLength: 64}
    # Events only describe what happened. The cluster works without them.
    - {name: events, shares: 5, borrowing: 50%, queueLength: 64, maxWait: 1s}
  flowRules:
    # API servers list all nodes and leases when they start. These lists are never limited.
    - name: heartbeat-lists
      matchingPrecedence: 70
      match:
        subjects: [CN=kube-apiserver-etcd-client, CN=kube-apiserver]
        keys: [/registry/leases/, /registry/masterleases/, /registry/minions/]
        rpcs: [Range, RangeStream]
        minObjects: 5000
      priorityLevel: heartbeats
    # For controllers that list a whole resource again and again. Two such lists of a resource may run at a time.
    # Further ones wait, and are then refused. Each page of a list counts by itself, so pages of 500 are not limited.
    - name: long-lists
      matchingPrecedence: 80
      match: {subjects: [CN=kube-apiserver-etcd-client, CN=kube-apiserver], rpcs: [Range, RangeStream], minObjects: 5000}
      distinguishBy: [prefix/3]
      priorityLevel: lists
      limits: {concurrency: 2}
    # Long lists of other clients. This rule comes before `heartbeats`, so it also limits lists of nodes and leases.
    - name: other-lists
      matchingPrecedence: 90
      match: {rpcs: [Range, RangeStream], minObjects: 5000}
      priorityLevel: lists
      limits: {concurrency: 2, load: 50MiB/s, loadBurst: 200MiB}
    - name: heartbeats
      matchingPrecedence: 100
      match: {keys: [/registry/leases/, /registry/masterleases/, /registry/minions/, /registry/health, compact_rev_key]}
      priorityLevel: heartbeats
    # One namespace may use only half of the total, because others cannot be deleted until their events are.
    - name: events
      matchingPrecedence: 200
      match:
        subjects: [CN=kube-apiserver-etcd-client, CN=kube-apiserver]
        touching: [/registry/events/]
        rpcs: [Put, Txn, DeleteRange]
      distinguishBy: [prefix/4]
      priorityLevel: events
      limits: {requests: 500/s, burst: 2000, txnObjects: 500k}
      total: {requests: 1000/s, burst: 4000}
    - name: api-server
      matchingPrecedence: 400
      match: {subjects: [CN=kube-apiserver-etcd-client, CN=kube-apiserver]}
      priorityLevel: workload
    # Other clients, for example backup jobs, network plugins and people.
    - name: others
      matchingPrecedence: 9000
      match: {}
      limits: {requests: 200/s, burst: 1000, load: 50MiB/s, loadBurst: 200MiB, txnObjects: 500k, watches: 1000}
  quotas:
    # Objects of one namespace that are never deleted: finished jobs, endless events, secrets of failed installations.
    - {name: events, prefix: /registry/events/, per: segment(4), hard: {objects: 50k}}
    - {name: jobs, prefix: /registry/jobs/, per: segment(4), hard: {objects: 20k}}
    - {name: secrets, prefix: /registry/secrets/, per: segment(4), hard: {objects: 20k}}
    - {name: configmaps, prefix: /registry/configmaps/, per: segment(4), hard: {objects: 20k}}
