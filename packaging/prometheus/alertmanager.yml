# Alertmanager settings that deliver one page for one outage. Add your pager and chat to the
# receivers, or copy the first route and the inhibit rules into your own settings. See
# docs/how-to/prometheus.md#get-one-page-for-one-outage.
route:
  receiver: ticket
  group_by: [alertname]
  # An alert that arrives just before the one that inhibits it waits for that one.
  group_wait: 30s
  group_interval: 5m
  routes:
    # This alert exists only for the inhibit rules.
    - matchers: ['alertname="MeshOutageVictim"']
      receiver: discard
    - matchers: ['alertname="MeshOutage"']
      receiver: page
      group_by: [alertname, cause, scope]
    - matchers: ['severity="critical"']
      receiver: page

receivers:
  - name: page
  - name: ticket
  - name: discard

inhibit_rules:
  # These only count the problems, each of which has its own MeshOutage.
  - source_matchers: ['alertname="MeshOutage"']
    target_matchers: ['alertname="MeshTrafficBroken"']
  - source_matchers: ['alertname="MeshOutage"']
    target_matchers: ['alertname="MeshSiteDown"', 'kind!="site_no_certificate"']

  # The same incident, as a warning.
  - source_matchers: ['alertname="MeshOutage"', 'scope="service"']
    target_matchers: ['alertname="MeshIncident"']
    equal: [cause]
  - source_matchers: ['alertname="MeshOutageVictim"', 'host!=""']
    target_matchers: ['alertname="MeshIncident"', 'cause=""']
    equal: [host]
  - source_matchers: ['alertname="MeshOutage"', 'scope="mesh"']
    target_matchers: ['alertname="MeshIncident"', 'cause=""', 'host=""']

  # The service that is the cause, and the services that the outage affects.
  - source_matchers: ['alertname="MeshOutageVictim"', 'dst!=""']
    target_matchers:
      - alertname=~"MeshErrorBudgetBurnsFast|MeshErrorBudgetBurns|MeshCallersGiveUp|MeshCircuitOpen"
    equal: [dst]
  - source_matchers: ['alertname="MeshOutageVictim"', 'service!=""']
    target_matchers: ['alertname=~"MeshServiceDown|MeshInstanceCritical"']
    equal: [service]

  # The host that is the cause.
  - source_matchers: ['alertname="MeshOutageVictim"', 'node!=""']
    target_matchers: ['alertname=~"MeshAgentDown|MeshAgentStale"']
    equal: [node]
