# Recording and alert rules of the mesh, for Prometheus. What each alert means and what to do stands in
# docs/troubleshooting.md#alerts, under its name.
#
# They go by the labels that `GET /v1/scrape` gives: `node` of agents, `server` of control servers.
groups:
  - name: mesh-recording
    rules:
      - record: mesh:requests:rate5m
        expr: sum by (src, dst) (rate(mesh_requests_total{side="outbound"}[5m]))
      # Clients that are no agents are counted by the agent that they call: services that have no other callers
      # are judged by that side.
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
      # The budget is 0.1 % of a month's calls; change 0.001 to what you promise.
      - alert: MeshErrorBudgetBurnsFast
        expr: mesh:errors:ratio5m > 14.4 * 0.001 and mesh:errors:ratio1h > 14.4 * 0.001
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.dst }} fails {{ $value | humanizePercentage }} of its calls"
          description: "A month's budget of errors is gone in two days. Look at what fails: mesh tap {{ $labels.dst }} --status 5xx; of gRPC, mesh top {{ $labels.dst }}"
          runbook_url: docs/troubleshooting.md#mesherrorbudgetburnsfast
      - alert: MeshErrorBudgetBurns
        expr: mesh:errors:ratio30m > 6 * 0.001 and mesh:errors:ratio6h > 6 * 0.001
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.dst }} has failed {{ $value | humanizePercentage }} of its calls for hours"
          description: "A month's budget of errors is gone in five days. Look at what fails: mesh tap {{ $labels.dst }} --status 5xx; of gRPC, mesh top {{ $labels.dst }}"
          runbook_url: docs/troubleshooting.md#mesherrorbudgetburns
      - alert: MeshCallersGiveUp
        expr: mesh:abandoned:ratio5m > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.dst }} are given up before an answer"
          description: "It hangs, or its callers are impatient. See where: mesh slow {{ $labels.dst }}; mesh proxy endpoints HOST --to {{ $labels.dst }}"
          runbook_url: docs/troubleshooting.md#meshcallersgiveup
      - alert: MeshServiceDown
        expr: sum by (service) (mesh_agent_instances{health="passing"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} has no instance that passes its checks"
          description: "Every call to it fails. See why: mesh service show {{ $labels.service }}"
          runbook_url: docs/troubleshooting.md#meshservicedown
      - alert: MeshInstanceCritical
        expr: sum by (service, node) (mesh_agent_instances{health="critical"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "An instance of {{ $labels.service }} on {{ $labels.node }} fails its checks"
          description: "It gets no calls. See which check: mesh service show {{ $labels.service }}"
          runbook_url: docs/troubleshooting.md#meshinstancecritical
      - alert: MeshCircuitOpen
        expr: max by (dst, node) (mesh_circuit_open) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} leaves {{ $labels.dst }} alone"
          description: "Its calls get the fallback or 503. See how it fares: mesh proxy endpoints {{ $labels.node }} --to {{ $labels.dst }}"
          runbook_url: docs/troubleshooting.md#meshcircuitopen

  - name: mesh-agents
    rules:
      - alert: MeshAgentDown
        expr: up{node!=""} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The agent of {{ $labels.node }} does not answer"
          description: "The host, its network or its agent is gone or hangs: mesh status; on the host, systemctl status mesh-agent"
          runbook_url: docs/troubleshooting.md#meshagentdown
      - alert: MeshAgentStale
        expr: mesh_agent_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent of {{ $labels.node }} has no server"
          description: "Calls go on by what it last knew, until its certificates end. On the host, mesh doctor says why"
          runbook_url: docs/troubleshooting.md#meshagentstale
      - alert: MeshAgentCertificateEnds
        expr: 0 < mesh_agent_certificate_late_timestamp_seconds < time()
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.node }} was not renewed and ends soon"
          description: "Then calls of and to its services fail. The agent's log says why: journalctl -u mesh-agent -p warning"
          runbook_url: docs/troubleshooting.md#meshagentcertificateends
      - alert: MeshAgentSaturated
        expr: >-
          process_open_fds{node!="",service=""} / process_max_fds > 0.8
          or sum by (node) (rate(mesh_requests_total{flags="shed"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent of {{ $labels.node }} is near its limits"
          description: "It begins to refuse calls. Raise LimitNOFILE, or spread its services over more hosts"
          runbook_url: docs/troubleshooting.md#meshagentsaturated
      - alert: MeshPortExposed
        expr: mesh_agent_exposed_ports > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} ports on {{ $labels.node }} can be reached around the agent"
          description: "No rule holds there. mesh status names them: have the applications listen on 127.0.0.1"
          runbook_url: docs/troubleshooting.md#meshportexposed
      - alert: MeshHostFileWrong
        expr: mesh_agent_host_file_problems + mesh_agent_instances_refused > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "What {{ $labels.node }} declares is wrong or refused"
          description: "Some of its instances are not in the mesh. On the host, mesh service list says which and why"
          runbook_url: docs/troubleshooting.md#meshhostfilewrong

  - name: mesh-servers
    rules:
      - alert: MeshNoQuorum
        expr: max(meshd_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The control servers have no leader"
          description: "Calls go on; nothing can be changed, registered or renewed. Bring a majority of servers back: mesh status"
          runbook_url: docs/troubleshooting.md#meshnoquorum
      - alert: MeshServerDown
        expr: up{server!=""} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The control server {{ $labels.server }} does not answer"
          description: "Start it again or replace it, before a majority is gone: mesh server list"
          runbook_url: docs/troubleshooting.md#meshserverdown
      - alert: MeshServersDiffer
        expr: max(meshd_servers_parted) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} control servers have another state than the leader"
          description: "mesh status says which: take it out, and join it anew"
          runbook_url: docs/troubleshooting.md#meshserversdiffer
      - alert: MeshClockOff
        expr: abs(meshd_clock_off_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.server }} is off by {{ $value }} s"
          description: "Above 30 s it issues no certificates. See why chrony or systemd-timesyncd does not set it"
          runbook_url: docs/troubleshooting.md#meshclockoff
      - alert: MeshServerCertificateEnds
        expr: >-
          meshd_certificate_end_timestamp_seconds{certificate="own"} < time() + 6 * 3600
          or meshd_certificate_end_timestamp_seconds{certificate!="own"} < time() + 30 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.certificate }} that {{ $labels.server }} knows nears its end"
          description: "Own: its log says why it was not renewed. Any other: mesh ca status says what to rotate"
          runbook_url: docs/troubleshooting.md#meshservercertificateends
      - alert: MeshCertificatesLate
        expr: max(meshd_certificates_late) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} certificates of agents should have been renewed long ago"
          description: "mesh status names the hosts; the log of each agent says why"
          runbook_url: docs/troubleshooting.md#meshcertificateslate
      - alert: MeshAdminTokenEnds
        expr: max(meshd_admin_token_end_timestamp_seconds) < time() + 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The last token of an admin ends within two weeks"
          description: "Renew it: mesh token renew"
          runbook_url: docs/troubleshooting.md#meshadmintokenends
      - alert: MeshChangesSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(mesh_config_propagation_seconds_bucket[10m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Changes take {{ $value | humanizeDuration }} to reach the agents"
          description: "mesh wait names the agents that are behind"
          runbook_url: docs/troubleshooting.md#meshchangesslow
      - alert: MeshChangeRefused
        expr: sum by (server) (increase(meshd_batches_refused_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Agents refuse config of {{ $labels.server }}"
          description: "They go on by what they had. mesh status names them with the reason: an older agent, mostly"
          runbook_url: docs/troubleshooting.md#meshchangerefused
      - alert: MeshBackupFailed
        expr: sum by (server) (increase(meshd_backups_failed_total[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} could not make its scheduled backup"
          description: "mesh status says why: most likely the folder is full or gone"
          runbook_url: docs/troubleshooting.md#meshbackupfailed
