# Cases for `promtool test rules`, which rules.rs runs.
rule_files: [../../../../packaging/prometheus/rules.yml]
evaluation_interval: 15s
tests:
  - name: the page has the current headline as text, and inhibits for six minutes more
    interval: 15s
    input_series:
      - {series: 'meshd_raft_leader{server="a"}', values: 1x60}
      - {series: 'meshd_outages{cause="db",scope="service"}', values: 1x7 stale}
      - series: 'meshd_outage_victims{cause="db",scope="service",service="web"}'
        values: 1x7 stale
      - series: 'meshd_incident_headlines{cause="db",scope="service",headline="60%",fix="a"}'
        values: 1 1 stale
      - series: 'meshd_incident_headlines{cause="db",scope="service",headline="{{ 9 }}%",fix="b"}'
        values: _ _ 1x5 stale
    alert_rule_test:
      - {alertname: MeshOutage, eval_time: 15s}
      - alertname: MeshOutage
        eval_time: 30s
        exp_alerts:
          - exp_labels: {cause: db, scope: service, severity: critical}
            exp_annotations:
              summary: "{{ 9 }}%"
              description: "Next: b. For the affected services and the last change, run: mesh status"
              runbook_url: docs/how-to/troubleshooting.md#meshoutage
      - {alertname: MeshOutage, eval_time: 2m}
    promql_expr_test:
      - {expr: &victim 'count(ALERTS{alertname="MeshOutageVictim",dst="web"})', eval_time: 15s}
      - {expr: *victim, eval_time: 30s, exp_samples: [{value: 1}]}
      - {expr: *victim, eval_time: 7m15s, exp_samples: [{value: 1}]}
      - {expr: *victim, eval_time: 8m}

  - name: a new leader restarts neither the delay nor the alert
    interval: 15s
    input_series:
      - {series: 'meshd_raft_leader{server="a"}', values: 1 stale}
      - {series: 'meshd_raft_leader{server="b"}', values: 0 0 1x20}
      - {series: 'meshd_raft_term{server="b"}', values: 1 1 2x20}
      - {series: 'meshd_outages{server="a",cause="h1",scope="host"}', values: 1 stale}
      - {series: 'meshd_outages{server="b",cause="h1",scope="host"}', values: _x5 1x17}
      - series: 'meshd_incident_headlines{cause="h1",scope="host",headline="h1 is down",fix="a"}'
        values: 1 stale
    alert_rule_test:
      - alertname: MeshOutage
        eval_time: 30s
        exp_alerts:
          - exp_labels: {cause: h1, scope: host, severity: critical}
            exp_annotations:
              summary: h1 is down
              description: "For the affected services and the last change, run: mesh status"
              runbook_url: docs/how-to/troubleshooting.md#meshoutage
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="MeshOutage",alertstate="firing"}[10m]) == bool 19
        eval_time: 5m
        exp_samples:
          - value: 1
            labels: >-
              {alertname="MeshOutage",alertstate="firing",cause="h1",scope="host",
              severity="critical"}

  - name: a short outage does not page, and a warning has its headline
    interval: 15s
    input_series:
      - {series: 'meshd_raft_leader{server="a"}', values: 1x8}
      - {series: 'meshd_outages{cause="db",scope="service"}', values: 1 1 stale}
      - {series: 'meshd_incidents{kind="slow_responses",cause="db",host="h1"}', values: 1x8}
      - series: 'meshd_incident_headlines{cause="db",scope="service",headline="db is slow"}'
        values: 1x8
    alert_rule_test:
      - {alertname: MeshOutage, eval_time: 45s}
      - alertname: MeshIncident
        eval_time: 1m
        exp_alerts:
          - exp_labels: {kind: slow_responses, cause: db, host: h1, severity: warning}
            exp_annotations:
              summary: db is slow
              description: >-
                For the figures, the affected services and the next step, run: mesh status
              runbook_url: docs/how-to/troubleshooting.md#meshincident
