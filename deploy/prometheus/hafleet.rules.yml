# Alerting rules for the metrics that agents export at /metrics. The fleet detects problems itself; these rules only set how long
# a problem must persist. The `runbook` annotation is a command that explains the alert and how to resolve it.
groups:
  - name: hafleet
    rules:
      # Deduplicates problems across the nodes that report or see them. A problem is identified by its subject, or by its node if
      # it has no subject. Every agent reports what it sees, so that losing one agent hides nothing. Reports from an agent without
      # a quorum count only if no agent has a quorum.
      - record: hafleet:problem
        expr: |
          max by (fleet, id, subject, nodes, severity) (
            label_replace(label_replace(label_replace(label_replace(
              label_join(
                {__name__=~"hafleet_problem|hafleet_problem_seen"}
                  unless on (fleet, node) (hafleet_has_majority == 0 and on (fleet) hafleet_has_majority == 1),
                "as_told", "/", "subject", "nodes"),
              "subject", "$1", "subject", "(.*) and [0-9]+ more"),
              "nodes", "", "subject", ".+"),
              "nodes", "", "nodes", ".*,.*"),
              "nodes", "", "id", "path-cut"))
      - alert: HafleetNoAgent
        expr: sum(up{job="hafleet"}) == 0 or absent(up{job="hafleet"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No hafleet agent is responding
          description: HAProxy keeps serving without its agent, but its health is unknown.
          runbook: hafleet explain no-agent
      - alert: HafleetNoMajority
        expr: max by (fleet) (hafleet_has_majority) == 0
        for: 1m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Fleet {{ $labels.fleet }}: quorum lost; changes are blocked"
          runbook: hafleet explain no-majority
      - alert: HafleetNoLeader
        expr: hafleet:problem{id="no-leader"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: no leader; spec changes, discovery and DNS updates are paused"
          runbook: hafleet explain no-leader
      # An outage that spreads to more load balancers, or shrinks to fewer, keeps firing under its original alert name.
      - alert: HafleetBackendDown
        expr: |
          max by (fleet, subject, severity) (
            hafleet:problem{id="backend-down"}
            or hafleet:problem{id="backend-down-on-some"} and on (fleet, subject) ALERTS{alertname="HafleetBackendDown", alertstate="firing"}
          ) unless on (fleet, subject) ALERTS{alertname="HafleetBackendDownOnSome", alertstate="firing"}
        for: 30s
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.subject }} has no healthy servers on any load balancer"
          nodes: &nodes >-
            {{ range query (printf "max by (nodes) ({__name__=~\"hafleet_problem|hafleet_problem_seen\", fleet=%q, subject=%q})" $labels.fleet
            $labels.subject) }}{{ .Labels.nodes }} {{ end }}
          runbook: hafleet explain backend-down
      - alert: HafleetBackendDownOnSome
        expr: |
          max by (fleet, subject, severity) (hafleet:problem{id=~"backend-down|backend-down-on-some"})
            unless on (fleet, subject) ALERTS{alertname="HafleetBackendDown", alertstate="firing"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.subject }} has no healthy servers on some load balancers"
          nodes: *nodes
          runbook: hafleet explain backend-down-on-some
      - alert: HafleetLoadBalancerDiffers
        expr: |
          max by (fleet, subject, severity) (
            hafleet:problem{id="lb-differs"}
            or hafleet:problem{id="server-down"} and on (fleet, subject) ALERTS{alertname="HafleetLoadBalancerDiffers", alertstate="firing"}
          ) unless on (fleet, subject) ALERTS{alertname="HafleetServerDown", alertstate="firing"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: servers of {{ $labels.subject }} are DOWN on some load balancers but UP on others"
          nodes: *nodes
          runbook: hafleet explain lb-differs
      - alert: HafleetServerDown
        expr: |
          max by (fleet, subject, severity) (hafleet:problem{id=~"server-down|lb-differs"})
            unless on (fleet, subject) ALERTS{alertname="HafleetLoadBalancerDiffers", alertstate="firing"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: servers of {{ $labels.subject }} are DOWN"
          nodes: *nodes
          runbook: hafleet explain server-down
      - alert: HafleetHaproxyDown
        expr: hafleet:problem{id="haproxy-down"}
        for: 30s
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: HAProxy on {{ $labels.nodes }} is not serving"
          runbook: &explain hafleet explain {{ $labels.id }}
      - alert: HafleetNoneInService
        expr: hafleet:problem{id="none-in-service"}
        for: 30s
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: all load balancers are drained or down"
          runbook: *explain
      - alert: HafleetSpecRefused
        expr: hafleet:problem{id="spec-refused"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} rejected a spec"
          runbook: *explain
      - alert: HafleetNodeBehind
        expr: hafleet:problem{id="node-behind"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} is running an outdated spec or server list"
          runbook: *explain
      - alert: HafleetNodeSilent
        expr: hafleet:problem{id="node-silent"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} is unreachable"
          runbook: *explain
      - alert: HafleetOldProcesses
        expr: hafleet:problem{id="old-processes"}
        for: 15m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: old HAProxy processes are accumulating on {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetDiskFails
        expr: hafleet:problem{id="disk-fails"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: the agent on {{ $labels.nodes }} cannot write to its disk"
          runbook: *explain
      - alert: HafleetAddressLost
        expr: hafleet:problem{id="address-lost"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} has lost its configured IP address"
          runbook: *explain
      - alert: HafleetPathCut
        expr: hafleet:problem{id="path-cut"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: some nodes cannot reach a live node's agent port"
          runbook: *explain
      - alert: HafleetTwins
        expr: hafleet:problem{id="twins"}
        for: 0m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: duplicate node ID {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetClockApart
        expr: hafleet:problem{id="clock-apart"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: clock skew on {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetIdentityEnds
        expr: hafleet:problem{id="identity-ends"}
        for: 1h
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: the node certificate of {{ $labels.nodes }} expires soon or is invalid"
          runbook: *explain
      - alert: HafleetCannotLead
        expr: hafleet:problem{id="cannot-lead"}
        for: 15m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: only one node is eligible to be leader"
          runbook: *explain
      - alert: HafleetConflict
        expr: hafleet:problem{id="conflict"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: revision {{ $labels.subject }} lost in a conflict"
          runbook: *explain
      - alert: HafleetDrainForgotten
        expr: hafleet:problem{id="drain-forgotten"}
        for: 1h
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} has been drained for more than a day"
          runbook: *explain
      - alert: HafleetOwnConfiguration
        expr: hafleet:problem{id="own-configuration"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} cannot run its node-specific configuration"
          runbook: *explain
      - alert: HafleetRolloutTakenBack
        expr: hafleet:problem{id="rollout-taken-back"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: a canary failed on {{ $labels.nodes }} and was rolled back"
          runbook: *explain
      - alert: HafleetRolloutWaits
        expr: hafleet:problem{id="rollout-waits"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: a rollout needs operator action; the canary spec is still running on {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetCertificateEnds
        expr: hafleet:problem{id="certificate-ends"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: certificate {{ $labels.subject }} expires soon or has expired"
          runbook: *explain
      - alert: HafleetSourceFails
        expr: hafleet:problem{id="source-fails"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: discovery source {{ $labels.subject }} is not responding"
          runbook: *explain
      - alert: HafleetServersHeldBack
        expr: hafleet:problem{id="source-held-back"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: removal of many servers from {{ $labels.subject }} is awaiting confirmation"
          runbook: *explain
      - alert: HafleetDnsNotPublished
        expr: hafleet:problem{id="dns-not-as-wanted"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: DNS records for {{ $labels.subject }} are not in the desired state"
          runbook: *explain
      - alert: HafleetMisconfigured
        expr: hafleet:problem{id=~"elb-in-clear|kubernetes-access|lb-agent-user-unknown|port-taken|scrape-token-refused|server-on-loopback|server-refused"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: &told "Fleet {{ $labels.fleet }}: {{ $labels.id }} {{ $labels.subject }}{{ $labels.nodes }}; run `hafleet status` for next steps"
          runbook: *explain
      # Catch-all for the remaining problems, including those added in later versions. Excludes problems that have a rule above.
      - record: hafleet:other_problem
        expr: "hafleet:problem{id!~'address-lost|backend-down|backend-down-on-some|cannot-lead|certificate-ends|clock-apart|\
          conflict|disk-fails|dns-not-as-wanted|drain-forgotten|elb-in-clear|haproxy-down|identity-ends|\
          kubernetes-access|lb-agent-user-unknown|lb-differs|no-leader|no-majority|node-behind|node-silent|none-in-service|\
          old-processes|own-configuration|path-cut|port-taken|rollout-taken-back|rollout-waits|scrape-token-refused|\
          server-down|server-on-loopback|server-refused|source-fails|source-held-back|spec-refused|twins'}"
      - alert: HafleetCritical
        expr: hafleet:other_problem{severity="critical"}
        for: 30s
        keep_firing_for: 10m
        annotations:
          summary: *told
          runbook: *explain
      - alert: HafleetWarning
        expr: hafleet:other_problem{severity="warning"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: *told
          runbook: *explain
