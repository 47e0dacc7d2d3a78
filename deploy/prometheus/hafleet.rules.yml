# Alerts over what the agents export at /metrics. What is wrong is judged by the fleet itself: these rules only say how long
# it has to last. `runbook` is a command that says what it means and what to do.
groups:
  - name: hafleet
    rules:
      # A problem is one, whoever tells it and however many nodes see it: it is known by its subject, or by its node where it has none.
      # All agents tell what they see, so that none of them is missed. One without a majority counts only where nobody has one.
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
          summary: No agent of hafleet answers
          description: HAProxies serve on without agents; how well, nobody can say.
          runbook: hafleet explain no-agent
      - alert: HafleetNoMajority
        expr: max by (fleet) (hafleet_has_majority) == 0
        for: 1m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Fleet {{ $labels.fleet }}: too few nodes are live, and nothing can be changed"
          runbook: hafleet explain no-majority
      - alert: HafleetNoLeader
        expr: hafleet:problem{id="no-leader"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: nobody leads, so changes, new servers and DNS wait"
          runbook: hafleet explain no-leader
      # An outage that more load balancers come to see, or fewer, goes on under the name under which it began.
      - alert: HafleetBackendDown
        expr: |
          max by (fleet, subject, severity) (
            hafleet:problem{id="backend-down"}
            or hafleet:problem{id="backend-down-on-some"} and on (fleet, subject) ALERTS{alertname="HafleetBackendDown", alertstate="firing"}
          ) unless on (fleet, subject) ALERTS{alertname="HafleetBackendDownOnSome", alertstate="firing"}
        for: 30s
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.subject }} has no server up on any load balancer"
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
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.subject }} has no server up on some load balancers"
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
          summary: "Fleet {{ $labels.fleet }}: some load balancers see servers of {{ $labels.subject }} DOWN that others reach"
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
          summary: "Fleet {{ $labels.fleet }}: HAProxy on {{ $labels.nodes }} does not serve"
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
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} refused a spec"
          runbook: *explain
      - alert: HafleetNodeBehind
        expr: hafleet:problem{id="node-behind"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} does not run the newest spec or servers"
          runbook: *explain
      - alert: HafleetNodeSilent
        expr: hafleet:problem{id="node-silent"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} does not answer"
          runbook: *explain
      - alert: HafleetOldProcesses
        expr: hafleet:problem{id="old-processes"}
        for: 15m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: old HAProxy processes pile up on {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetDiskFails
        expr: hafleet:problem{id="disk-fails"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: the disk of {{ $labels.nodes }} takes no writes of the agent"
          runbook: *explain
      - alert: HafleetAddressLost
        expr: hafleet:problem{id="address-lost"}
        for: 2m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} has lost its address"
          runbook: *explain
      - alert: HafleetPathCut
        expr: hafleet:problem{id="path-cut"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: nodes get no answer from a live node"
          runbook: *explain
      - alert: HafleetTwins
        expr: hafleet:problem{id="twins"}
        for: 0m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: two machines want to be {{ $labels.nodes }}"
          runbook: *explain
      - alert: HafleetClockApart
        expr: hafleet:problem{id="clock-apart"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: the clock of {{ $labels.nodes }} is wrong"
          runbook: *explain
      - alert: HafleetIdentityEnds
        expr: hafleet:problem{id="identity-ends"}
        for: 1h
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: the certificate of the agent of {{ $labels.nodes }} ends or is faulty"
          runbook: *explain
      - alert: HafleetCannotLead
        expr: hafleet:problem{id="cannot-lead"}
        for: 15m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: only one node can lead"
          runbook: *explain
      - alert: HafleetConflict
        expr: hafleet:problem{id="conflict"}
        for: 1m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: spec {{ $labels.subject }} lost in a conflict"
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
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} cannot run the configuration that it was given alone"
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
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.nodes }} runs another spec than the others, until a person decides"
          runbook: *explain
      - alert: HafleetCertificateEnds
        expr: hafleet:problem{id="certificate-ends"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: certificate {{ $labels.subject }} ends soon, or has ended"
          runbook: *explain
      # Agents of 0.2.0 do not judge it. They tell only when it ends, and lack both figures that others have.
      - alert: HafleetCertificateEnds
        expr: |
          min by (fleet, name) (
            hafleet_certificate_expiry_timestamp_seconds{use="traffic"}
              unless on (fleet) {__name__=~"hafleet_certificate_ending_timestamp_seconds|hafleet_client_connections"}
          ) - time() < 21 * 86400
        for: 10m
        labels: {id: certificate-ends, severity: warning}
        annotations:
          summary: "Fleet {{ $labels.fleet }}: certificate {{ $labels.name }} ends in less than 21 days"
          runbook: hafleet explain certificate-ends
      - alert: HafleetSourceFails
        expr: hafleet:problem{id="source-fails"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: source {{ $labels.subject }} does not answer"
          runbook: *explain
      - alert: HafleetServersHeldBack
        expr: hafleet:problem{id="source-held-back"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: many servers of {{ $labels.subject }} are gone at once, and stay for now"
          runbook: *explain
      - alert: HafleetDnsNotPublished
        expr: hafleet:problem{id="dns-not-as-wanted"}
        for: 5m
        keep_firing_for: 10m
        annotations:
          summary: "Fleet {{ $labels.fleet }}: {{ $labels.subject }} is not published as wanted"
          runbook: *explain
      - alert: HafleetMisconfigured
        expr: hafleet:problem{id=~"elb-in-clear|lb-agent-user-unknown|port-taken|scrape-token-refused|server-on-loopback|server-refused"}
        for: 10m
        keep_firing_for: 10m
        annotations:
          summary: &told "Fleet {{ $labels.fleet }}: {{ $labels.id }} {{ $labels.subject }}{{ $labels.nodes }}; `hafleet status` says what to do"
          runbook: *explain
      # All others, also those of later versions. What has a rule above is left out here.
      - record: hafleet:other_problem
        expr: "hafleet:problem{id!~'address-lost|backend-down|backend-down-on-some|cannot-lead|certificate-ends|clock-apart|\
          conflict|disk-fails|dns-not-as-wanted|drain-forgotten|elb-in-clear|haproxy-down|identity-ends|\
          lb-agent-user-unknown|lb-differs|no-leader|no-majority|node-behind|node-silent|none-in-service|\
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
