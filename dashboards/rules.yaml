# Recording and alerting rules for Prometheus, for gateways and members. They stand beside etcd's own alerts (the etcd
# mixin), which hold for members as they are. RUNBOOKS.md says what to do about each; rules_test.yaml tests them:
#   promtool check rules rules.yaml && promtool test rules rules_test.yaml
groups:
  - name: forebay-recording
    rules:
      - record: instance:forebay_mirror_answered:ratio_rate5m
        expr: |-
          sum without (served) (rate(forebay_mirror_requests_total{served="hit"}[5m]))
            / sum without (served) (rate(forebay_mirror_requests_total[5m]))
      - record: instance:forebay_mirror_coalescing:ratio
        expr: forebay_mirror_watchers / clamp_min(forebay_mirror_upstream_watches, 1)
      - record: instance_rule:forebay_refused:ratio_rate5m
        expr: |-
          sum without (reason) (rate(forebay_admission_refused_total[5m]))
            / (rate(forebay_admission_admitted_total[5m]) + sum without (reason) (rate(forebay_admission_refused_total[5m])))
      - record: instance:forebay_request_duration_seconds:p99_rate5m
        # Lock and Campaign wait for other clients.
        expr: |-
          histogram_quantile(0.99, sum without (method) (
            rate(forebay_gateway_request_duration_seconds_bucket{method!~".*/(Lock|Campaign)"}[5m])))
      - record: instance:forebay_load_bytes:rate5m
        expr: rate(forebay_admission_load_bytes_total[5m])
      - record: instance_quota_prefix:forebay_quota_used:ratio
        expr: forebay_quota_used / forebay_quota_hard
      - record: instance:forebay_memory_held:ratio
        expr: forebay_admission_memory_held_bytes / forebay_admission_memory_limit_bytes

  - name: forebay-member
    rules:
      - alert: ForebayMemberStalled
        expr: forebay_server_stalled_seconds >= 10
        labels: {severity: critical}
        annotations:
          summary: A member is stalled, probably because of its disk.
          description: '{{ $labels.instance }} has completed no write for {{ $value | humanizeDuration }}.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemberstalled
      - alert: ForebayMemberDiskLow
        expr: forebay_server_disk_free_bytes and forebay_server_disk_pressure > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A member's disk is low on space.
          description: '{{ $labels.instance }} has {{ $value | humanize1024 }}B free. A full disk makes the cluster read-only.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemberdisklow
      - alert: ForebayAlarmRaised
        # Every member reports every alarm.
        expr: max without (instance, pod) (forebay_server_alarms) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An alarm makes the cluster refuse writes.
          description: 'The members of {{ $labels.job }} report NOSPACE or CORRUPT. An alarm stays until it is disarmed.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayalarmraised
      - alert: ForebayConnectionsUsedUp
        expr: forebay_ports_at_connection_limit{limit!="connections_per_address"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A port has no room for more connections.
          description: '{{ $labels.instance }} is at the limit {{ $labels.limit }}. It closes idle connections, and delays or refuses new ones.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayconnectionsusedup
      - alert: ForebayPortMemoryUsedUp
        expr: forebay_ports_at_memory_limit > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Messages in transit fill the memory of a port.
          description: '{{ $labels.instance }} refuses large requests and lists with "too many requests".'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayportmemoryusedup
      - alert: ForebayCertificateExpires
        # The last fifth of its life, and 30 days at most. Programs renew short-lived certificates before that.
        expr: |-
          forebay_certificate_not_after_timestamp_seconds - time() < clamp_max(
            (forebay_certificate_not_after_timestamp_seconds - forebay_certificate_not_before_timestamp_seconds) / 5, 30 * 86400)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A certificate expires soon, or has expired.
          description: >-
            {{ $labels.instance }}: the certificate in {{ $labels.file }} has
            {{ if gt $value 0.0 }}{{ $value | humanizeDuration }} left{{ else }}expired{{ end }}.
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycertificateexpires
      - alert: ForebayPeerRefusesConnections
        expr: forebay_server_peer_probes_failed >= 3
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A member cannot open new connections to a peer.
          description: '{{ $labels.instance }} reaches {{ $labels.To }} only over open connections. Leases may expire, and a restart cuts it off.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaypeerrefusesconnections
      - alert: ForebaySnapshotsFail
        # The second part is for a large database, where each attempt takes minutes.
        expr: >-
          increase(etcd_network_snapshot_send_failures[10m]) > 2
          or min_over_time(increase(etcd_network_snapshot_send_failures[15m])[30m:1m]) > 0
          and etcd_network_snapshot_send_failures offset 30m
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A member does not catch up, because its snapshots fail.
          description: '{{ $labels.instance }} keeps sending snapshots to {{ $labels.To }}, which serves no client and confirms no write.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaysnapshotsfail
      - alert: ForebayHandshakesFail
        expr: |-
          sum without (outcome) (rate(forebay_tls_handshakes_total{outcome="refused"}[5m]))
            > clamp_min(sum without (outcome) (rate(forebay_tls_handshakes_total{outcome="completed"}[5m])), 0.02)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Most TLS handshakes fail.
          description: 'Most clients or peers that connect to {{ $labels.instance }} refuse its certificate, or it refuses theirs.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayhandshakesfail
      - alert: ForebayCertificateRefused
        expr: forebay_certificate_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A renewed certificate cannot be used.
          description: '{{ $labels.instance }} cannot use {{ $labels.file }}, and would not start with it.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycertificaterefused
      - alert: ForebayBackupOld
        # Only processes with --backups have the metric. A daily backup may be a few hours late.
        expr: time() - max without (instance, pod, dir) (forebay_newest_backup_timestamp_seconds) > 36 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: There is no recent backup.
          description: 'No folder of --backups has a backup of the last 36 hours.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaybackupold

  - name: forebay-gateway
    rules:
      - alert: ForebayGatewayDown
        # Only gateways have the second metric, so the rule needs no name of a job.
        expr: up == 0 and max_over_time(forebay_mirror_enabled[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A gateway does not answer Prometheus.
          description: '{{ $labels.instance }} is down or unreachable, so its other alerts are silent too.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaygatewaydown
      - alert: ForebayUpstreamUnreachable
        # The Prometheus Operator has a label `endpoint` of its own, and renames ours.
        expr: sum without (endpoint, exported_endpoint) (forebay_gateway_upstream_connections) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A gateway reaches no member of its cluster.
          description: '{{ $labels.instance }} has no connection to any of its endpoints. Its clients are told UNAVAILABLE.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayupstreamunreachable
      - alert: ForebayRequestsSlow
        # The limit of a bucket. With 1, calls of 0.6 s would count as slow.
        expr: instance:forebay_request_duration_seconds:p99_rate5m > 1.024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients wait long for their answers.
          description: '{{ $labels.instance }}: the slowest 1 % of unary calls take about {{ $value | humanizeDuration }} or longer.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayrequestsslow
      - alert: ForebayMemoryNearlyFull
        expr: instance:forebay_memory_held:ratio > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A gateway holds nearly as much of requests and answers as it may.
          description: '{{ $labels.instance }} holds {{ $value | humanizePercentage }} of --memory-limit. New requests wait, and then are refused.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemorynearlyfull
      - alert: ForebayRefusesForMemory
        # The memory of a list is freed when it is refused, so ForebayMemoryNearlyFull stays quiet.
        expr: sum without (rule, reason) (increase(forebay_admission_refused_total{reason="memory"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A gateway refuses requests for lack of memory.
          description: '{{ $labels.instance }} has refused {{ $value | printf "%.0f" }} requests in five minutes because of its --memory-limit.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayrefusesformemory

  - name: forebay-policy
    rules:
      - alert: ForebayThrottlesClients
        expr: instance_rule:forebay_refused:ratio_rate5m > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A rule refuses many requests.
          description: '{{ $labels.instance }}: rule {{ $labels.rule }} refuses {{ $value | humanizePercentage }} of its requests.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaythrottlesclients
      - alert: ForebayPolicyStale
        expr: forebay_admission_policy_is_current == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The policy file is not in force.
          description: '{{ $labels.instance }} does not apply its policy file: it cannot be read, or another member has stored other quotas.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaypolicystale
      - alert: ForebayRatesNotShared
        expr: forebay_admission_rates_unshared == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Gateways do not divide their rates.
          description: '{{ $labels.instance }} cannot write its demand to the cluster, so the gateways together may exceed a rate.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayratesnotshared
      - alert: ForebayQuotaNearlyUsedUp
        expr: instance_quota_prefix:forebay_quota_used:ratio >= 0.8 unless on (instance, quota) forebay_quota_enforced == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A quota is nearly used up.
          description: 'Quota {{ $labels.quota }} for {{ $labels.prefix }} ({{ $labels.resource }}) is used up to {{ $value | humanizePercentage }}.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotanearlyusedup
      - alert: ForebayQuotaUsedUp
        expr: instance_quota_prefix:forebay_quota_used:ratio >= 0.95 unless on (instance, quota) forebay_quota_enforced == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A quota is used up.
          description: 'Quota {{ $labels.quota }} for {{ $labels.prefix }} ({{ $labels.resource }}) is used up to {{ $value | humanizePercentage }}: creates are about to be refused.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotausedup
      - alert: ForebayQuotaFillsSoon
        expr: predict_linear(forebay_quota_used[1h], 4 * 3600) / forebay_quota_hard > 1 unless on (instance, quota) forebay_quota_enforced == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: At its present pace a quota is used up within four hours.
          description: 'Quota {{ $labels.quota }} for {{ $labels.prefix }} ({{ $labels.resource }}) will be at {{ $value | humanizePercentage }} in four hours.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotafillssoon
      - alert: ForebayQuotaNotEnforced
        expr: forebay_quota_bytes_uncounted == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A quota does not limit bytes.
          description: '{{ $labels.instance }} cannot count the bytes of quota {{ $labels.quota }}, because its keys are not mirrored.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotanotenforced

  - name: forebay-mirror
    rules:
      - alert: ForebayMirrorMissing
        expr: forebay_mirror_serving == 0 unless forebay_mirror_enabled == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A gateway has no mirror.
          description: '{{ $labels.instance }} passes every read on to the members.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrormissing
      - alert: ForebayMirrorStale
        # The lag starts at 0 again whenever the mirror is listed again.
        expr: |-
          forebay_mirror_lag_seconds > 5
            or max_over_time(forebay_mirror_lag_seconds[2m]) > 5 and avg_over_time(forebay_mirror_lag_seconds[5m]) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A mirror is behind its upstream.
          description: '{{ $labels.instance }} has been behind for {{ $value | humanizeDuration }}. Linearizable reads wait or are passed on; none is stale.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrorstale
      - alert: ForebayMirrorRebuilding
        expr: sum without (reason) (increase(forebay_mirror_rebuilds_total{reason!~"unreachable|unauthorised|too_old|namespaces"}[30m])) > 3
        labels: {severity: warning}
        annotations:
          summary: A mirror is built anew again and again.
          description: '{{ $labels.instance }} has listed its upstream anew {{ $value | humanize }} times in half an hour.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrorrebuilding
      - alert: ForebayMirrorDiffers
        expr: increase(forebay_mirror_audits_total{outcome="different"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: A mirror held something else than its upstream.
          description: '{{ $labels.instance }} found a page of its mirror to differ from the upstream at the same revision, and began anew.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrordiffers
      - alert: ForebayCoalescingCollapsed
        expr: forebay_mirror_private_watches / clamp_min(forebay_mirror_watchers, 50) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Clients' watches are no longer shared.
          description: '{{ $labels.instance }} has {{ $value | humanizePercentage }} as many upstream watches as clients have watches: most begin before the window or outside of the mirror.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycoalescingcollapsed

  - name: forebay-members
    rules:
      - alert: ForebaySlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total > 0 or forebay_mirror_slow_watchers > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Watchers do not keep up.
          description: '{{ $labels.instance }} has {{ $value }} watchers that have been behind for a quarter of an hour.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayslowwatchers
      - alert: ForebayMemberMemoryLow
        expr: forebay_server_memory_pressure == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Keys, leases and watchers use most of a member's memory.
          description: '{{ $labels.instance }} will refuse new data if they keep growing.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymembermemorylow
      - alert: ForebayMemberMemoryFull
        expr: forebay_server_memory_pressure == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A member has no memory for new data.
          description: '{{ $labels.instance }} refuses puts and new leases with "database space exceeded", without an alarm.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymembermemoryfull
      - alert: ForebayNobodyCompacts
        expr: etcd_debugging_mvcc_current_revision - etcd_debugging_mvcc_compact_revision > 5000000
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The history is not compacted.
          description: '{{ $labels.instance }} keeps {{ $value | humanize }} revisions. The database grows with every write until its quota.'
          runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaynobodycompacts
