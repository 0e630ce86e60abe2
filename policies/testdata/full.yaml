# Contains every key of a policy file. A test compares it with the schema and the types.
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: control-plane}
spec:
  mode: Shadow
  identity: [tlsCommonName, authUser, "metadata:x-team", peerIP, userAgent]
  trustedPeers: [10.0.0.0/24]
  admin: [CN=root, listener=admin]
  builtInRates: {logins: 200/s, locks: 5k/s}
  priorityLevels:
    - {name: leader-election, shares: 30, queues: 1}
    - name: system
      shares: 60
      lendable: 50%
      borrowing: 100%
      queues: 16
      handSize: 4
      queueLength: 64
      maxWait: 2s
      codel: {target: 20ms, interval: 100ms}
    - {name: workload, shares: 30, queues: 64, handSize: 6, queueLength: 50, maxWait: 1s}
    - {name: exempt, exempt: true}
  flowRules:
    - name: leases
      matchingPrecedence: 100
      mode: Enforce
      match: {keys: [/registry/leases/kube-system/], rpcs: [Txn, Range, Watch]}
      priorityLevel: leader-election
    - name: cronjob-lists
      matchingPrecedence: 500
      mode: Enforce
      match:
        subjects: ["CN=kube-apiserver"]
        rpcs: [Range, RangeStream, Txn]
        keys: [/registry/]
        touching: [/registry/jobs/]
        minObjects: 5000
        minBytes: 1MiB
      distinguishBy: [client, prefix/3, rpc]
      priorityLevel: workload
      limits:
        requests: 5/s
        burst: 10
        load: 50MiB/s
        loadBurst: 100MiB
        concurrency: 2
        requestBytes: 512KiB
        ops: 64
        objects: 500k
        txnObjects: 1M
      total: {requests: 50/s}
      onLimit: Paginate
      scope: Cluster
    - name: health
      matchingPrecedence: 600
      match: {keys: [/registry/health]}
      priorityLevel: system
    - name: default
      matchingPrecedence: 9000
      mode: Enforce
      match: {}
      priorityLevel: workload
      limits: {requests: 500/s, burst: 1000, watches: 5000, streams: 100}
      onLimit: Reject
  quotas:
    - name: events
      mode: Shadow
      prefix: /registry/events/
      per: segment(4)
      hard: {objects: 20k, bytes: 256MiB, objectBytes: 64KiB, uncompactedBytes: 1GiB}
      warnAt: 90%
      allowWhenExceeded: [Delete, UpdateNotLarger, LeaseRevoke]
  namespaces:
    - {name: team-a, subjects: ["CN=team-a"], prefix: /teams/a/}
