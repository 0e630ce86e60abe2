# Unit tests of rules.yaml: each alert stays quiet before its time and is raised after it.
rule_files:
  - rules.yaml
evaluation_interval: 30s
tests:
  - interval: 1m
    input_series:
      - series: 'forebay_server_stalled_seconds{instance="m1", job="forebay"}'
        values: '0 3 0 45'
    alert_rule_test:
      - eval_time: 1m
        alertname: ForebayMemberStalled
      - eval_time: 3m
        alertname: ForebayMemberStalled
        exp_alerts:
          - exp_labels: {instance: m1, job: forebay, severity: critical}
            exp_annotations:
              summary: A member is stalled, probably because of its disk.
              description: 'm1 has completed no write for 45s.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemberstalled
  - interval: 1m
    input_series:
      - series: 'forebay_server_disk_free_bytes{instance="m1", job="forebay"}'
        values: '104857600x20'
      - series: 'forebay_server_disk_pressure{instance="m1", job="forebay"}'
        values: '0x9 1 1 1 2x9'
    alert_rule_test:
      - eval_time: 12m
        alertname: ForebayMemberDiskLow
      - eval_time: 16m
        alertname: ForebayMemberDiskLow
        exp_alerts:
          - exp_labels: {instance: m1, job: forebay, severity: warning}
            exp_annotations:
              summary: A member's disk is low on space.
              description: m1 has 100MiB free. A full disk makes the cluster read-only.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemberdisklow
  - interval: 1m
    input_series:
      - series: 'forebay_server_alarms{instance="m1", job="forebay"}'
        values: '1x5'
      - series: 'forebay_server_alarms{instance="m2", job="forebay"}'
        values: '1x5'
    alert_rule_test:
      - eval_time: 30s
        alertname: ForebayAlarmRaised
      - eval_time: 2m
        alertname: ForebayAlarmRaised
        exp_alerts:
          - exp_labels: {job: forebay, severity: critical}
            exp_annotations:
              summary: An alarm makes the cluster refuse writes.
              description: The members of forebay report NOSPACE or CORRUPT. An alarm stays until it is disarmed.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayalarmraised
  - interval: 1m
    input_series:
      - series: 'forebay_gateway_upstream_connections{instance="g1", job="forebay", endpoint="a:2379"}'
        values: '2 0x10'
      - series: 'forebay_gateway_upstream_connections{instance="g1", job="forebay", endpoint="b:2379"}'
        values: '2 0x10'
      # This gateway still reaches one member.
      - series: 'forebay_gateway_upstream_connections{instance="g2", job="forebay", endpoint="web", exported_endpoint="a:2379"}'
        values: '2 0x10'
      - series: 'forebay_gateway_upstream_connections{instance="g2", job="forebay", endpoint="web", exported_endpoint="b:2379"}'
        values: '2x11'
    alert_rule_test:
      - eval_time: 30s
        alertname: ForebayUpstreamUnreachable
      - eval_time: 3m
        alertname: ForebayUpstreamUnreachable
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: critical}
            exp_annotations:
              summary: A gateway reaches no member of its cluster.
              description: 'g1 has no connection to any of its endpoints. Its clients are told UNAVAILABLE.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayupstreamunreachable
  - interval: 1m
    input_series:
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g1", job="forebay", method="KV/Range", le="1.024"}'
        values: '0+1x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g1", job="forebay", method="KV/Range", le="2.048"}'
        values: '0+100x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g1", job="forebay", method="KV/Range", le="+Inf"}'
        values: '0+100x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g2", job="forebay", method="v3lockpb.Lock/Lock", le="2.048"}'
        values: '0+1x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g2", job="forebay", method="v3lockpb.Lock/Lock", le="+Inf"}'
        values: '0+100x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g3", job="forebay", method="KV/Range", le="0.512"}'
        values: '0x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g3", job="forebay", method="KV/Range", le="1.024"}'
        values: '0+100x40'
      - series: 'forebay_gateway_request_duration_seconds_bucket{instance="g3", job="forebay", method="KV/Range", le="+Inf"}'
        values: '0+100x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ForebayRequestsSlow
      - eval_time: 30m
        alertname: ForebayRequestsSlow
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: Clients wait long for their answers.
              description: 'g1: the slowest 1 % of unary calls take about 2.038s or longer.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayrequestsslow
  - interval: 1m
    input_series:
      - series: 'forebay_admission_memory_held_bytes{instance="g1", job="forebay"}'
        values: '950x20'
      - series: 'forebay_admission_memory_limit_bytes{instance="g1", job="forebay"}'
        values: '1000x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayMemoryNearlyFull
      - eval_time: 10m
        alertname: ForebayMemoryNearlyFull
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: A gateway holds nearly as much of requests and answers as it may.
              description: 'g1 holds 95% of --memory-limit. New requests wait, and then are refused.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymemorynearlyfull
  - interval: 1m
    input_series:
      - series: 'forebay_admission_refused_total{instance="g1", job="forebay", rule="memory-limit", reason="memory"}'
        values: '0+2x40'
      - series: 'forebay_admission_refused_total{instance="g2", job="forebay", rule="lists", reason="requests"}'
        values: '0+2x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ForebayRefusesForMemory
      - eval_time: 30m
        alertname: ForebayRefusesForMemory
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: A gateway refuses requests for lack of memory.
              description: g1 has refused 10 requests in five minutes because of its --memory-limit.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayrefusesformemory
  - interval: 1m
    input_series:
      - series: 'forebay_admission_refused_total{instance="g1", job="forebay", rule="lists", reason="requests"}'
        values: '0+10x40'
      - series: 'forebay_admission_admitted_total{instance="g1", job="forebay", rule="lists"}'
        values: '0+90x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ForebayThrottlesClients
      - eval_time: 30m
        alertname: ForebayThrottlesClients
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, rule: lists, severity: warning}
            exp_annotations:
              summary: A rule refuses many requests.
              description: 'g1: rule lists refuses 10% of its requests.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaythrottlesclients
  - interval: 1m
    input_series:
      - series: 'forebay_admission_policy_is_current{instance="g1", job="forebay"}'
        values: '1 0x10'
    alert_rule_test:
      - eval_time: 1m
        alertname: ForebayPolicyStale
      - eval_time: 5m
        alertname: ForebayPolicyStale
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: The policy file is not in force.
              description: 'g1 does not apply its policy file: it cannot be read, or another member has stored other quotas.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaypolicystale
  - interval: 1m
    input_series:
      - series: 'forebay_admission_rates_unshared{instance="g1", job="forebay"}'
        values: '1x10'
      - series: 'forebay_admission_rates_unshared{instance="g2", job="forebay"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayRatesNotShared
      - eval_time: 6m
        alertname: ForebayRatesNotShared
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: Gateways do not divide their rates.
              description: g1 cannot write its demand to the cluster, so the gateways together may exceed a rate.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayratesnotshared
  - interval: 1m
    input_series:
      - series: 'forebay_quota_used{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '850x20'
      - series: 'forebay_quota_hard{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '1000x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayQuotaNearlyUsedUp
      - eval_time: 10m
        alertname: ForebayQuotaNearlyUsedUp
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, prefix: "/registry/events/", quota: events, resource: objects, severity: warning}
            exp_annotations:
              summary: A quota is nearly used up.
              description: 'Quota events for /registry/events/ (objects) is used up to 85%.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotanearlyusedup
  - interval: 1m
    input_series:
      - series: 'forebay_quota_used{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '960x20'
      - series: 'forebay_quota_hard{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '1000x20'
    alert_rule_test:
      - eval_time: 30s
        alertname: ForebayQuotaUsedUp
      - eval_time: 10m
        alertname: ForebayQuotaUsedUp
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, prefix: "/registry/events/", quota: events, resource: objects, severity: critical}
            exp_annotations:
              summary: A quota is used up.
              description: 'Quota events for /registry/events/ (objects) is used up to 96%: creates are about to be refused.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotausedup
  - interval: 1m
    input_series:
      - series: 'forebay_quota_used{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '0+5x90'
      - series: 'forebay_quota_hard{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '1000x90'
    alert_rule_test:
      - eval_time: 5m
        alertname: ForebayQuotaFillsSoon
      - eval_time: 60m
        alertname: ForebayQuotaFillsSoon
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, prefix: "/registry/events/", quota: events, resource: objects, severity: warning}
            exp_annotations:
              summary: At its present pace a quota is used up within four hours.
              description: 'Quota events for /registry/events/ (objects) will be at 150% in four hours.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotafillssoon
  - interval: 1m
    input_series:
      - series: 'forebay_quota_bytes_uncounted{instance="g1", job="forebay", quota="logs"}'
        values: '1x10'
      - series: 'forebay_quota_bytes_uncounted{instance="g1", job="forebay", quota="events"}'
        values: '0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayQuotaNotEnforced
      - eval_time: 6m
        alertname: ForebayQuotaNotEnforced
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, quota: logs, severity: warning}
            exp_annotations:
              summary: A quota does not limit bytes.
              description: g1 cannot count the bytes of quota logs, because its keys are not mirrored.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayquotanotenforced
  - interval: 1m
    input_series:
      - series: 'forebay_ports_at_connection_limit{instance="g1", job="forebay", limit="open_files"}'
        values: '0 1 0 1x5'
      - series: 'forebay_ports_at_connection_limit{instance="g1", job="forebay", limit="connections_per_address"}'
        values: '1x8'
    alert_rule_test:
      - eval_time: 3m
        alertname: ForebayConnectionsUsedUp
      - eval_time: 6m
        alertname: ForebayConnectionsUsedUp
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, limit: open_files, severity: warning}
            exp_annotations:
              summary: A port has no room for more connections.
              description: g1 is at the limit open_files. It closes idle connections, and delays or refuses new ones.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayconnectionsusedup
  - interval: 1m
    input_series:
      - series: 'forebay_ports_at_memory_limit{instance="g1", job="forebay"}'
        values: '0 1 0 1x5'
    alert_rule_test:
      - eval_time: 3m
        alertname: ForebayPortMemoryUsedUp
      - eval_time: 6m
        alertname: ForebayPortMemoryUsedUp
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: Messages in transit fill the memory of a port.
              description: g1 refuses large requests and lists with "too many requests".
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayportmemoryusedup
  - interval: 1m
    input_series:
      - series: 'forebay_mirror_serving{instance="g1", job="forebay"}'
        values: '0x20'
      - series: 'forebay_mirror_enabled{instance="g1", job="forebay"}'
        values: '1x20'
      - series: 'forebay_mirror_serving{instance="mirror-off", job="forebay"}'
        values: '0x20'
      - series: 'forebay_mirror_enabled{instance="mirror-off", job="forebay"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayMirrorMissing
      - eval_time: 10m
        alertname: ForebayMirrorMissing
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: A gateway has no mirror.
              description: 'g1 passes every read on to the members.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrormissing
  - interval: 1m
    input_series:
      - series: 'forebay_mirror_lag_seconds{instance="g1", job="forebay"}'
        values: '6x20'
      # This one never catches up, but its lag starts again. The others were behind only once.
      - series: 'forebay_mirror_lag_seconds{instance="g2", job="forebay"}'
        values: '0 20 0 20 0 20'
      - series: 'forebay_mirror_lag_seconds{instance="g3", job="forebay"}'
        values: '0 0 0 0 20 0'
      - series: 'forebay_mirror_lag_seconds{instance="g4", job="forebay"}'
        values: '0 30 90 0 0 0'
    alert_rule_test:
      - eval_time: 30s
        alertname: ForebayMirrorStale
      - eval_time: 5m
        alertname: ForebayMirrorStale
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: A mirror is behind its upstream.
              description: 'g1 has been behind for 6s. Linearizable reads wait or are passed on; none is stale.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrorstale
          - exp_labels: {instance: g2, job: forebay, severity: warning}
            exp_annotations:
              summary: A mirror is behind its upstream.
              description: 'g2 has been behind for 20s. Linearizable reads wait or are passed on; none is stale.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrorstale
  - interval: 1m
    input_series:
      - series: 'forebay_mirror_rebuilds_total{instance="g1", job="forebay", reason="gap"}'
        values: '0+1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ForebayMirrorRebuilding
      - eval_time: 30m
        alertname: ForebayMirrorRebuilding
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: A mirror is built anew again and again.
              description: 'g1 has listed its upstream anew 30 times in half an hour.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrorrebuilding
  - interval: 1m
    input_series:
      - series: 'forebay_mirror_audits_total{instance="g1", job="forebay", outcome="different"}'
        values: '0x4 1x40'
    alert_rule_test:
      - eval_time: 3m
        alertname: ForebayMirrorDiffers
      - eval_time: 10m
        alertname: ForebayMirrorDiffers
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, outcome: different, severity: critical}
            exp_annotations:
              summary: A mirror held something else than its upstream.
              description: 'g1 found a page of its mirror to differ from the upstream at the same revision, and began anew.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymirrordiffers
  - interval: 1m
    input_series:
      - series: 'forebay_mirror_private_watches{instance="g1", job="forebay"}'
        values: '80x40'
      - series: 'forebay_mirror_watchers{instance="g1", job="forebay"}'
        values: '100x40'
    alert_rule_test:
      - eval_time: 5m
        alertname: ForebayCoalescingCollapsed
      - eval_time: 20m
        alertname: ForebayCoalescingCollapsed
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: "Clients' watches are no longer shared."
              description: 'g1 has 80% as many upstream watches as clients have watches: most begin before the window or outside of the mirror.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycoalescingcollapsed
  - interval: 1m
    input_series:
      - series: 'etcd_debugging_mvcc_slow_watcher_total{instance="m1", job="etcd"}'
        values: '3x40'
      - series: 'forebay_mirror_slow_watchers{instance="g1", job="forebay"}'
        values: '2x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: ForebaySlowWatchers
      - eval_time: 20m
        alertname: ForebaySlowWatchers
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, severity: warning}
            exp_annotations:
              summary: Watchers do not keep up.
              description: 'm1 has 3 watchers that have been behind for a quarter of an hour.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayslowwatchers
          - exp_labels: {instance: g1, job: forebay, severity: warning}
            exp_annotations:
              summary: Watchers do not keep up.
              description: 'g1 has 2 watchers that have been behind for a quarter of an hour.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayslowwatchers
  - interval: 1m
    input_series:
      - series: 'forebay_server_memory_pressure{instance="m1", job="etcd"}'
        values: '1x10 2x10'
    alert_rule_test:
      - eval_time: 6m
        alertname: ForebayMemberMemoryFull
      - eval_time: 6m
        alertname: ForebayMemberMemoryLow
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, severity: warning}
            exp_annotations:
              summary: Keys, leases and watchers use most of a member's memory.
              description: m1 will refuse new data if they keep growing.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymembermemorylow
      - eval_time: 15m
        alertname: ForebayMemberMemoryFull
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, severity: critical}
            exp_annotations:
              summary: A member has no memory for new data.
              description: m1 refuses puts and new leases with "database space exceeded", without an alarm.
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaymembermemoryfull
  - interval: 1m
    input_series:
      - series: 'etcd_debugging_mvcc_current_revision{instance="m1", job="etcd"}'
        values: '6000000x60'
      - series: 'etcd_debugging_mvcc_compact_revision{instance="m1", job="etcd"}'
        values: '10x60'
    alert_rule_test:
      - eval_time: 20m
        alertname: ForebayNobodyCompacts
      - eval_time: 40m
        alertname: ForebayNobodyCompacts
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, severity: warning}
            exp_annotations:
              summary: The history is not compacted.
              description: 'm1 keeps 6M revisions. The database grows with every write until its quota.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaynobodycompacts
  - interval: 1m
    input_series:
      - series: 'up{instance="g1", job="forebay"}'
        values: '1 1 0x20'
      - series: 'forebay_mirror_enabled{instance="g1", job="forebay"}'
        values: '0 0 stale'
      - series: 'up{instance="other", job="node"}'
        values: '0x20'
    alert_rule_test:
      - {eval_time: 3m, alertname: ForebayGatewayDown}
      - eval_time: 20m
        alertname: ForebayGatewayDown
        exp_alerts:
          - exp_labels: {instance: g1, job: forebay, severity: critical}
            exp_annotations:
              summary: A gateway does not answer Prometheus.
              description: 'g1 is down or unreachable, so its other alerts are silent too.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaygatewaydown
  # One certificate is valid for an hour, and the other one for a year, of which 31 days are left.
  - interval: 1m
    input_series:
      - series: 'forebay_certificate_not_before_timestamp_seconds{instance="m1", job="forebay", file="/hour.pem"}'
        values: '0x60'
      - series: 'forebay_certificate_not_after_timestamp_seconds{instance="m1", job="forebay", file="/hour.pem"}'
        values: '3600x60'
      - series: 'forebay_certificate_not_before_timestamp_seconds{instance="m1", job="forebay", file="/year.pem"}'
        values: '-28857600x60'
      - series: 'forebay_certificate_not_after_timestamp_seconds{instance="m1", job="forebay", file="/year.pem"}'
        values: '2678400x60'
    alert_rule_test:
      - {eval_time: 47m, alertname: ForebayCertificateExpires}
      - eval_time: 55m
        alertname: ForebayCertificateExpires
        exp_alerts:
          - exp_labels: {instance: m1, job: forebay, file: /hour.pem, severity: warning}
            exp_annotations:
              summary: A certificate expires soon, or has expired.
              description: 'm1: the certificate in /hour.pem has 5m 0s left.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycertificateexpires
      - eval_time: 62m
        alertname: ForebayCertificateExpires
        exp_alerts:
          - exp_labels: {instance: m1, job: forebay, file: /hour.pem, severity: warning}
            exp_annotations:
              summary: A certificate expires soon, or has expired.
              description: 'm1: the certificate in /hour.pem has expired.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycertificateexpires
  # A quota in Shadow mode refuses nothing, and attempts to reach the upstream list nothing.
  - interval: 1m
    input_series:
      - series: 'forebay_quota_used{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '2000x20'
      - series: 'forebay_quota_hard{instance="g1", job="forebay", quota="events", prefix="/registry/events/", resource="objects"}'
        values: '1000x20'
      - series: 'forebay_quota_enforced{instance="g1", job="forebay", quota="events"}'
        values: '0x20'
      - series: 'forebay_mirror_rebuilds_total{instance="g1", job="forebay", reason="unreachable"}'
        values: '0+5x20'
      - series: 'forebay_mirror_rebuilds_total{instance="g1", job="forebay", reason="unauthorised"}'
        values: '0+5x20'
    alert_rule_test:
      - {eval_time: 20m, alertname: ForebayQuotaNearlyUsedUp}
      - {eval_time: 20m, alertname: ForebayQuotaUsedUp}
      - {eval_time: 20m, alertname: ForebayQuotaFillsSoon}
      - {eval_time: 20m, alertname: ForebayMirrorRebuilding}
  - interval: 1m
    input_series:
      - series: 'forebay_server_peer_probes_failed{instance="m1", job="etcd", To="a1"}'
        values: '0 2 0 15+15x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: ForebayPeerRefusesConnections
      - eval_time: 6m
        alertname: ForebayPeerRefusesConnections
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, To: a1, severity: critical}
            exp_annotations:
              summary: A member cannot open new connections to a peer.
              description: 'm1 reaches a1 only over open connections. Leases may expire, and a restart cuts it off.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaypeerrefusesconnections
  - interval: 1m
    input_series:
      - series: 'etcd_network_snapshot_send_failures{instance="m1", job="etcd", To="a1"}'
        values: '1x19 3+2x20'
    alert_rule_test:
      - eval_time: 25m
        alertname: ForebaySnapshotsFail
      - eval_time: 35m
        alertname: ForebaySnapshotsFail
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, To: a1, severity: critical}
            exp_annotations:
              summary: A member does not catch up, because its snapshots fail.
              description: 'm1 keeps sending snapshots to a1, which serves no client and confirms no write.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaysnapshotsfail
  - interval: 1m
    input_series:
      # One attempt in eight minutes. The member b1 has its snapshot after two failures.
      - series: 'etcd_network_snapshot_send_failures{instance="m1", job="etcd", To="a1"}'
        values: '0x7 1x7 2x7 3x7 4x7 5x7 6x7'
      - series: 'etcd_network_snapshot_send_failures{instance="m1", job="etcd", To="b1"}'
        values: '0x7 1x7 2x39'
      # This member is new, and its first snapshot fails.
      - series: 'etcd_network_snapshot_send_failures{instance="m1", job="etcd", To="c1"}'
        values: '_x39 0 1x15'
    alert_rule_test:
      - eval_time: 29m
        alertname: ForebaySnapshotsFail
      - eval_time: 52m
        alertname: ForebaySnapshotsFail
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, To: a1, severity: critical}
            exp_annotations:
              summary: A member does not catch up, because its snapshots fail.
              description: 'm1 keeps sending snapshots to a1, which serves no client and confirms no write.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaysnapshotsfail
  - interval: 1m
    input_series:
      - series: 'forebay_tls_handshakes_total{instance="m1", job="etcd", outcome="refused"}'
        values: '0+10x60'
      - series: 'forebay_tls_handshakes_total{instance="m1", job="etcd", outcome="completed"}'
        values: '0+20x30 600x30'
    alert_rule_test:
      - eval_time: 40m
        alertname: ForebayHandshakesFail
      - eval_time: 55m
        alertname: ForebayHandshakesFail
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, severity: warning}
            exp_annotations:
              summary: Most TLS handshakes fail.
              description: 'Most clients or peers that connect to m1 refuse its certificate, or it refuses theirs.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebayhandshakesfail
  - interval: 1m
    input_series:
      - series: 'forebay_certificate_refused{instance="m1", job="etcd", file="/a.crt"}'
        values: '1x10'
    alert_rule_test:
      - eval_time: 3m
        alertname: ForebayCertificateRefused
      - eval_time: 6m
        alertname: ForebayCertificateRefused
        exp_alerts:
          - exp_labels: {instance: m1, job: etcd, file: /a.crt, severity: warning}
            exp_annotations:
              summary: A renewed certificate cannot be used.
              description: 'm1 cannot use /a.crt, and would not start with it.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaycertificaterefused
  - interval: 1m
    input_series:
      - series: 'forebay_newest_backup_timestamp_seconds{instance="m1", job="etcd", dir="/b"}'
        values: '0x2300'
    alert_rule_test:
      - eval_time: 36h30m
        alertname: ForebayBackupOld
      - eval_time: 38h
        alertname: ForebayBackupOld
        exp_alerts:
          - exp_labels: {job: etcd, severity: warning}
            exp_annotations:
              summary: There is no recent backup.
              description: 'No folder of --backups has a backup of the last 36 hours.'
              runbook_url: https://github.com/forebay/forebay/blob/main/dashboards/RUNBOOKS.md#forebaybackupold
