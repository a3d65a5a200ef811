# Prometheus recording and alerting rules. Each alert has a runbook under its name in
# docs/how-to/troubleshooting.md#alerts.
#
# The rules use the target labels from `GET /v1/scrape`: `node` for agents and `server` for control
# servers.
groups:
  - name: mesh-recording
    rules:
      - record: mesh:requests:rate5m
        expr: sum by (src, dst) (rate(mesh_requests_total{side="outbound"}[5m]))
      # Clients without an agent are counted only on the inbound side, so that side is used for
      # services that have no other callers.
      - record: mesh:errors:ratio5m
        expr: >-
          sum by (dst) (rate(mesh_requests_total{side="outbound",code=~"5.."}[5m]) or
          rate(mesh_grpc_answers_total{side="outbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[5m]))
          / (sum by (dst) (rate(mesh_requests_total{side="outbound"}[5m])) > 0)
          or sum by (dst) (rate(mesh_requests_total{side="inbound",code=~"5.."}[5m]) or
          rate(mesh_grpc_answers_total{side="inbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[5m]))
          / sum by (dst) (rate(mesh_requests_total{side="inbound"}[5m]))
          unless on (dst) (mesh:requests:rate5m > 0)
      - record: mesh:errors:ratio30m
        expr: >-
          sum by (dst) (rate(mesh_requests_total{side="outbound",code=~"5.."}[30m]) or
          rate(mesh_grpc_answers_total{side="outbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[30m]))
          / (sum by (dst) (rate(mesh_requests_total{side="outbound"}[30m])) > 0)
          or sum by (dst) (rate(mesh_requests_total{side="inbound",code=~"5.."}[30m]) or
          rate(mesh_grpc_answers_total{side="inbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[30m]))
          / sum by (dst) (rate(mesh_requests_total{side="inbound"}[30m]))
          unless on (dst) (mesh:requests:rate5m > 0)
      - record: mesh:errors:ratio1h
        expr: >-
          sum by (dst) (rate(mesh_requests_total{side="outbound",code=~"5.."}[1h]) or
          rate(mesh_grpc_answers_total{side="outbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[1h]))
          / (sum by (dst) (rate(mesh_requests_total{side="outbound"}[1h])) > 0)
          or sum by (dst) (rate(mesh_requests_total{side="inbound",code=~"5.."}[1h]) or
          rate(mesh_grpc_answers_total{side="inbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[1h]))
          / sum by (dst) (rate(mesh_requests_total{side="inbound"}[1h]))
          unless on (dst) (mesh:requests:rate5m > 0)
      - record: mesh:errors:ratio6h
        expr: >-
          sum by (dst) (rate(mesh_requests_total{side="outbound",code=~"5.."}[6h]) or
          rate(mesh_grpc_answers_total{side="outbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[6h]))
          / (sum by (dst) (rate(mesh_requests_total{side="outbound"}[6h])) > 0)
          or sum by (dst) (rate(mesh_requests_total{side="inbound",code=~"5.."}[6h]) or
          rate(mesh_grpc_answers_total{side="inbound",grpc=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[6h]))
          / sum by (dst) (rate(mesh_requests_total{side="inbound"}[6h]))
          unless on (dst) (mesh:requests:rate5m > 0)
      - record: mesh:abandoned:ratio5m
        expr: >-
          sum by (dst) (rate(mesh_requests_total{side="outbound",flags="caller_gone"}[5m]))
          / sum by (dst) (rate(mesh_requests_total{side="outbound"}[5m]))
      - record: mesh:request_duration_seconds:p99
        expr: >-
          histogram_quantile(0.99, sum by (dst, le) (rate(mesh_request_duration_seconds_bucket{side="outbound"}[5m]))) >= 0
          or histogram_quantile(0.99, sum by (dst, le) (rate(mesh_request_duration_seconds_bucket{side="inbound"}[5m])))
          unless on (dst) (mesh:requests:rate5m > 0)

  - name: mesh-services
    rules:
      # One alert for each cause. It has the shortest delay, so that it fires before the alerts that
      # it inhibits in alertmanager.yml. Only the leader reports outages, so the second half of the
      # expression keeps them while the leader changes.
      - alert: MeshOutage
        expr: >-
          max by (cause, scope) (meshd_outages) > 0
          or max by (cause, scope) (max_over_time(meshd_outages[2m])) > 0
          and on () (changes(meshd_raft_term[2m]) > 0 or absent(meshd_raft_leader == 1))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $series := printf "meshd_incident_headlines{cause=%q,scope=%q}"
            $labels.cause $labels.scope -}}
            {{ with printf "%s or last_over_time(%s[2m])" $series $series | query -}}
            {{ first . | label "headline" }}
            {{- else }}{{ $labels.cause }} is the cause of an outage{{ end }}
          description: >-
            {{ with printf "meshd_incident_headlines{cause=%q,scope=%q}"
            $labels.cause $labels.scope | query }}Next: {{ first . | label "fix" }}. {{ end -}}
            For the affected services and the last change, run: mesh status
          runbook_url: docs/how-to/troubleshooting.md#meshoutage
      # Alertmanager inhibits by equal labels, so each victim needs an alert. This one fires only for
      # an outage that has paged, and lasts until the victim's five-minute ratios have recovered.
      - alert: MeshOutageVictim
        expr: >-
          label_replace(label_replace(
          max by (cause, scope, service, host) (max_over_time(meshd_outage_victims[6m])) > 0
          and on (cause, scope)
          max_over_time(ALERTS{alertname="MeshOutage",alertstate="firing"}[6m]),
          "dst", "$1", "service", "(.+)"), "node", "$1", "host", "(.+)")
        labels: {severity: none}
        annotations:
          summary: "{{ $labels.service }}{{ $labels.host }} is part of the outage of {{ $labels.cause }}"
          description: "This alert only inhibits others. Route it to a receiver that sends nothing"
          runbook_url: docs/how-to/troubleshooting.md#meshoutagevictim
      # The error budget is 0.1% of a month's requests. Change 0.001 to match your SLO.
      - alert: MeshErrorBudgetBurnsFast
        expr: mesh:errors:ratio5m > 14.4 * 0.001 and mesh:errors:ratio1h > 14.4 * 0.001
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.dst }} fail"
          description: "At this rate a month's error budget lasts two days. Run: mesh traffic tap {{ $labels.dst }} --status 5xx; for gRPC: mesh traffic top {{ $labels.dst }}"
          runbook_url: docs/how-to/troubleshooting.md#mesherrorbudgetburnsfast
      - alert: MeshErrorBudgetBurns
        expr: mesh:errors:ratio30m > 6 * 0.001 and mesh:errors:ratio6h > 6 * 0.001
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.dst }} have been failing for hours"
          description: "At this rate a month's error budget lasts five days. Run: mesh traffic tap {{ $labels.dst }} --status 5xx; for gRPC: mesh traffic top {{ $labels.dst }}"
          runbook_url: docs/how-to/troubleshooting.md#mesherrorbudgetburns
      - alert: MeshCallersGiveUp
        expr: mesh:abandoned:ratio5m > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Clients cancel {{ $value | humanizePercentage }} of requests to {{ $labels.dst }}"
          description: "The service hangs or is slower than its clients' timeouts. Run: mesh traffic slow {{ $labels.dst }}; mesh agent proxy endpoints HOST --to {{ $labels.dst }}"
          runbook_url: docs/how-to/troubleshooting.md#meshcallersgiveup
      # The leader evaluates the same checks as `mesh status`.
      - alert: MeshTrafficBroken
        expr: max by (kind) (meshd_traffic_problems{kind=~"no_endpoint|empty_subset|failing_requests|unreachable_host|duplicate_agent|missing_secret|missing_user_source|member_down|cluster_unsupported|host_outage"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Traffic is broken: {{ $value }} problems of kind {{ $labels.kind }}"
          description: "For the service or host, the cause and the fix, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshtrafficbroken
      - alert: MeshIncident
        expr: max by (kind, cause, host) (meshd_incidents) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $cause := or $labels.cause $labels.host $labels.kind -}}
            {{ $scope := or (and $labels.cause "service") (and $labels.host "host") "mesh" -}}
            {{ with printf "meshd_incident_headlines{cause=%q,scope=%q}" $cause $scope | query -}}
            {{ first . | label "headline" }}
            {{- else }}{{ $cause }} is the cause of an incident: {{ $labels.kind }}{{ end }}
          description: "For the figures, the affected services and the next step, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshincident
      # The delay allows for a new site's first ACME order.
      - alert: MeshSiteDown
        expr: max by (kind) (meshd_traffic_problems{kind=~"site_no_gateway|site_no_certificate|site_certificate_mismatch"}) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Clients cannot connect to {{ $value }} sites: {{ $labels.kind }}"
          description: "For the site, the cause and the fix, run: mesh gateway site list"
          runbook_url: docs/how-to/troubleshooting.md#meshsitedown
      - alert: MeshSiteCertificateExpiring
        expr: max(meshd_traffic_problems{kind="site_certificate_expiring"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificates of {{ $value }} sites expire soon"
          description: "For the site, the cause and the fix, run: mesh gateway site list"
          runbook_url: docs/how-to/troubleshooting.md#meshsitecertificateexpiring
      - alert: MeshSiteOrderFailing
        expr: max(meshd_traffic_problems{kind="site_order_failing"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The ACME orders of {{ $value }} sites are failing"
          description: "For the site, the cause and the fix, run: mesh gateway site list"
          runbook_url: docs/how-to/troubleshooting.md#meshsiteorderfailing
      - alert: MeshMeteringFailing
        expr: max(meshd_traffic_problems{kind="metering_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} hosts cannot record usage"
          description: "Traffic continues. For the hosts and the cause, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshmeteringfailing
      - alert: MeshSourceFailing
        expr: max(meshd_traffic_problems{kind="source_failing"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services get no updates from their registry"
          description: "Callers keep the last endpoints. For the cause, run: mesh service sources"
          runbook_url: docs/how-to/troubleshooting.md#meshsourcefailing
      - alert: MeshServiceDown
        expr: sum by (service) (mesh_agent_instances{health="passing"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has no healthy instance"
          description: "All requests to it fail. Run: mesh service show {{ $labels.service }}"
          runbook_url: docs/how-to/troubleshooting.md#meshservicedown
      - alert: MeshInstanceCritical
        expr: sum by (service, node) (mesh_agent_instances{health="critical"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An instance of {{ $labels.service }} on {{ $labels.node }} fails its health checks"
          description: "It gets no traffic. To see the failing check, run: mesh service show {{ $labels.service }}"
          runbook_url: docs/how-to/troubleshooting.md#meshinstancecritical
      - alert: MeshCircuitOpen
        expr: max by (dst, node) (mesh_circuit_open) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The circuit breaker for {{ $labels.dst }} is open on {{ $labels.node }}"
          description: "Requests get the fallback or 503. Run: mesh agent proxy endpoints {{ $labels.node }} --to {{ $labels.dst }}"
          runbook_url: docs/how-to/troubleshooting.md#meshcircuitopen

  - name: mesh-agents
    rules:
      - alert: MeshAgentDown
        expr: up{node!=""} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The agent on {{ $labels.node }} is unreachable"
          description: "The host, its network or its agent is down. Run: mesh status; on the host: systemctl status mesh-agent"
          runbook_url: docs/how-to/troubleshooting.md#meshagentdown
      - alert: MeshAgentStale
        expr: mesh_agent_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.node }} is not connected to a control server"
          description: "It serves its cached configuration until its certificates expire. On the host, run: mesh doctor"
          runbook_url: docs/how-to/troubleshooting.md#meshagentstale
      - alert: MeshReleaseFailed
        expr: max by (kind) (meshd_traffic_problems{kind=~"rollout_rolled_back|rollout_stalled|serving_release_down"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} releases need attention: {{ $labels.kind }}"
          description: "For the service and the reason, run: mesh rollout status"
          runbook_url: docs/how-to/troubleshooting.md#meshreleasefailed
      - alert: MeshPoolAtMax
        expr: max(meshd_traffic_problems{kind="pool_at_max"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} autoscaled services need more instances than they may have"
          description: "For the services and their limits, run: mesh scale status"
          runbook_url: docs/how-to/troubleshooting.md#meshpoolatmax
      - alert: MeshQuotaNearlyUsed
        expr: max(meshd_traffic_problems{kind="quota_nearly_used"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} quotas are at least 80% used"
          description: "For the quotas and their balances, run: mesh service quota list"
          runbook_url: docs/how-to/troubleshooting.md#meshquotanearlyused
      - alert: MeshLedgerFilling
        expr: max(meshd_traffic_problems{kind="ledger_filling"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have used most of their share of the usage ledger"
          description: "For the services and the fix, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshledgerfilling
      - alert: MeshHostWarning
        expr: max(meshd_traffic_problems{kind="host_warning"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Agents report {{ $value }} faults that will break traffic unless they are fixed"
          description: "For the host, the cause and the fix, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshhostwarning
      - alert: MeshPeerProblem
        expr: max by (kind) (meshd_traffic_problems{kind=~"peer_stale|standby_broken|failed_over"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A peer or a standby needs attention: {{ $value }} problems of kind {{ $labels.kind }}"
          description: "For the peer or service, the cause and the fix, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshpeerproblem
      - alert: MeshAgentClockSkew
        expr: max(meshd_traffic_problems{kind="clock_skew"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $value }} hosts are off by more than 30 s"
          description: "A host that is five minutes behind rejects new certificates. Find the hosts with mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshagentclockskew
      - alert: MeshAgentCertificateEnds
        expr: 0 < mesh_agent_certificate_late_timestamp_seconds < time()
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A certificate on {{ $labels.node }} was not renewed and expires soon"
          description: "When it expires, traffic to and from its service fails. On the host, run: journalctl -u mesh-agent -p warning"
          runbook_url: docs/how-to/troubleshooting.md#meshagentcertificateends
      - alert: MeshAgentSaturated
        expr: >-
          process_open_fds{node!="",service=""} / process_max_fds > 0.8
          or sum by (node) (rate(mesh_requests_total{flags="shed"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent on {{ $labels.node }} is near its resource limits"
          description: "It is shedding load, or soon will. Raise LimitNOFILE, or spread its services over more hosts"
          runbook_url: docs/how-to/troubleshooting.md#meshagentsaturated
      - alert: MeshServiceOverShare
        expr: sum by (node, service, role) (rate(mesh_over_share_total[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} exceeds its share of the agent on {{ $labels.node }}, as a {{ $labels.role }}"
          description: "The agent refuses its connections to protect the other services. For the limit and the likely cause, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshserviceovershare
      - alert: MeshMemberLost
        expr: max(meshd_traffic_problems{kind="member_lost"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} clusters have lost a member"
          description: "For the member and its host, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshmemberlost
      - alert: MeshPortExposed
        expr: mesh_agent_exposed_ports > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} service ports on {{ $labels.node }} can be reached without the agent"
          description: "Direct connections bypass mTLS and authorization. Find the ports with mesh status, and bind them to 127.0.0.1 or declare them with public = true"
          runbook_url: docs/how-to/troubleshooting.md#meshportexposed
      - alert: MeshHostFileWrong
        expr: mesh_agent_host_file_problems + mesh_agent_instances_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has an invalid service file or a rejected instance"
          description: "Some of its instances are not registered. On the host, run: mesh service list"
          runbook_url: docs/how-to/troubleshooting.md#meshhostfilewrong

  - name: mesh-servers
    rules:
      - alert: MeshNoQuorum
        expr: max(meshd_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The control servers have no leader"
          description: "Traffic continues, but nothing can be changed, registered or renewed. Restore a majority of servers. Run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshnoquorum
      - alert: MeshServerDown
        expr: up{server!=""} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The control server {{ $labels.server }} is unreachable"
          description: "Restart or replace it before the cluster loses quorum. Run: mesh server list"
          runbook_url: docs/how-to/troubleshooting.md#meshserverdown
      - alert: MeshServersDiffer
        expr: max(meshd_servers_parted) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The state of {{ $value }} control servers has diverged from the leader's"
          description: "The leader may be the faulty one. For the server to replace, run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshserversdiffer
      - alert: MeshClockOff
        expr: abs(meshd_clock_off_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.server }} is off by {{ $value }} s"
          description: "Above 30 s the server stops issuing certificates. Check chrony or systemd-timesyncd"
          runbook_url: docs/how-to/troubleshooting.md#meshclockoff
      - alert: MeshServerCertificateEnds
        expr: >-
          meshd_certificate_end_timestamp_seconds{certificate="own"} < time() + 6 * 3600
          or meshd_certificate_end_timestamp_seconds{certificate!="own"} < time() + 30 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.certificate }} on {{ $labels.server }} expires soon"
          description: "For the server's own certificate, check its log. For a CA certificate, run: mesh ca status"
          runbook_url: docs/how-to/troubleshooting.md#meshservercertificateends
      - alert: MeshCertificatesLate
        expr: max(meshd_certificates_late) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The renewal of {{ $value }} agent certificates is overdue"
          description: "Find the hosts with mesh status, and check their agents' logs"
          runbook_url: docs/how-to/troubleshooting.md#meshcertificateslate
      - alert: MeshAdminTokenEnds
        expr: max(meshd_admin_token_end_timestamp_seconds) < time() + 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The last admin token expires within two weeks"
          description: "Run: mesh token renew"
          runbook_url: docs/how-to/troubleshooting.md#meshadmintokenends
      - alert: MeshChangesSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(mesh_config_propagation_seconds_bucket[10m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Changes take {{ $value | humanizeDuration }} to reach the agents"
          description: "To list the agents that are behind, run: mesh policy wait"
          runbook_url: docs/how-to/troubleshooting.md#meshchangesslow
      - alert: MeshChangeRefused
        expr: sum by (server) (increase(meshd_batches_refused_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Agents reject configuration from {{ $labels.server }}"
          description: "They keep their previous configuration, usually because they need an upgrade. Run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshchangerefused
      - alert: MeshBackupFailed
        expr: sum by (server) (increase(meshd_backups_failed_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A scheduled backup failed on {{ $labels.server }}"
          description: "The backup directory is probably full or missing. Run: mesh status"
          runbook_url: docs/how-to/troubleshooting.md#meshbackupfailed
