apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: sample}
spec:
  flowRules:
    - name: lists
      matchingPrecedence: 500
      mode: Enforce
      match: {rpcs: [Range]}
      priorityLevel: catch-all
      limits: {requests: 100/s}
  quotas:
    - {name: jobs, prefix: /jobs/, hard: {objects: 2}}
