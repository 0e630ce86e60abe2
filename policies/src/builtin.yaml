# The policy that is used without a file. It has no limits, and gives all clients their turn.
# As a file, it also turns on the loose limits of the built-in rules, such as 20 logins a second for each client.
apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
metadata: {name: builtin}
spec:
  identity: [tlsCommonName, authUser, peerIP]
  priorityLevels:
    # Requests that must not be late: leases for leader election, locks, and the health check of the API server.
    - {name: leader-election, shares: 10, lendable: 0%, queues: 16, handSize: 4, queueLength: 512, maxWait: 2s}
    # A client may send many thousand requests at once. They wait, but not in the way of other clients.
    - {name: workload, shares: 60, lendable: 50%, queues: 128, handSize: 6, queueLength: 4096, maxWait: 2s}
    # Lists of many objects. Only a few run at a time, even if the upstream is idle, because each occupies it for long.
    - {name: bulk, shares: 20, borrowing: 100%, queues: 64, handSize: 4, queueLength: 512, maxWait: 2s}
    - {name: catch-all, shares: 10, queues: 16, handSize: 4, queueLength: 64, maxWait: 2s}
  flowRules:
    - name: elections
      matchingPrecedence: 100
      mode: Enforce
      match: {keys: [/registry/leases/, /registry/health, compact_rev_key], rpcs: [Range, Put, Txn]}
      priorityLevel: leader-election
    - name: locks
      matchingPrecedence: 110
      mode: Enforce
      match: {rpcs: [Lock, Unlock, Campaign, Proclaim, Leader, Resign]}
      priorityLevel: leader-election
    - name: long-lists
      matchingPrecedence: 500
      mode: Enforce
      match: {rpcs: [Range, RangeStream], minObjects: 10k}
      distinguishBy: [client, prefix/3]
      priorityLevel: bulk
    - name: default
      matchingPrecedence: 9000
      mode: Enforce
      match: {}
      priorityLevel: workload
