# Tests when and how often alerts fire. Run with `promtool test rules deploy/prometheus/hafleet.rules.test.yml`.
rule_files: [hafleet.rules.yml]
evaluation_interval: 15s
tests:
  - name: a spreading outage raises one alert, whichever node reports it
    interval: 15s
    input_series:
      - {series: 'hafleet_problem{fleet="shop",node="lb1",id="backend-down-on-some",subject="site",nodes="lb1",severity="critical"}', values: '1x8'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb2",id="backend-down-on-some",subject="site",nodes="lb1,lb2",severity="critical"}', values: '_x8 1x8'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb3",id="backend-down",subject="site",nodes="lb1,lb2,lb3",severity="critical"}', values: '_x17 1x100'}
    alert_rule_test:
      - {eval_time: 45s, alertname: HafleetBackendDownOnSome, exp_alerts: []}
      - eval_time: 1m
        alertname: HafleetBackendDownOnSome
        exp_alerts:
          - exp_labels: {fleet: shop, subject: site, severity: critical}
            exp_annotations:
              summary: "Fleet shop: site has no healthy servers on some load balancers"
              nodes: "lb1 "
              runbook: "hafleet explain backend-down-on-some"
    promql_expr_test:
      - &single_alert
        expr: count(count_over_time(ALERTS{alertstate="firing", alertname!="HafleetNoAgent"}[20m]))
        eval_time: 20m
        exp_samples: [{labels: '{}', value: 1}]
  - name: a shrinking outage raises one alert
    interval: 15s
    input_series:
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="backend-down",subject="site",nodes="lb1,lb2,lb3",severity="critical"}', values: '1x8'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="backend-down-on-some",subject="site",nodes="lb1,lb2",severity="critical"}', values: '_x8 1x100'}
    alert_rule_test:
      - {eval_time: 15s, alertname: HafleetBackendDown, exp_alerts: []}
      - eval_time: 30s
        alertname: HafleetBackendDown
        exp_alerts:
          - exp_labels: {fleet: shop, subject: site, severity: critical}
            exp_annotations:
              summary: "Fleet shop: site has no healthy servers on any load balancer"
              nodes: "lb1,lb2,lb3 "
              runbook: "hafleet explain backend-down"
    promql_expr_test: [*single_alert]
  - name: servers that are DOWN on one load balancer and then on all raise one alert
    interval: 15s
    input_series:
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="lb-differs",subject="site",nodes="lb1",severity="warning"}', values: '1x24'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="server-down",subject="site",nodes="lb1,lb2,lb3",severity="warning"}', values: '_x24 1x100'}
    promql_expr_test: [*single_alert]
  - name: a second unreachable node raises its own alert
    interval: 15s
    input_series:
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="node-silent",subject="",nodes="lb2",severity="warning"}', values: '1x100'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="node-silent",subject="",nodes="lb3",severity="warning"}', values: '_x20 1x100'}
    promql_expr_test:
      - expr: count by (nodes) (ALERTS{alertname="HafleetNodeSilent", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{nodes="lb2"}', value: 1}, {labels: '{nodes="lb3"}', value: 1}]
  - name: problems reported by a partitioned node are ignored while the others have a quorum
    interval: 15s
    input_series:
      - {series: 'hafleet_has_majority{fleet="shop",node="lb1"}', values: '1x100'}
      - {series: 'hafleet_has_majority{fleet="shop",node="lb3"}', values: '0x100'}
      - {series: 'hafleet_problem{fleet="shop",node="lb3",id="backend-down",subject="site",nodes="lb3",severity="critical"}', values: '1x100'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname!="HafleetNoAgent"}', eval_time: 20m, exp_samples: []}
  - name: problems reported by the last remaining node raise alerts
    interval: 15s
    input_series:
      - {series: 'up{job="hafleet",instance="lb3"}', values: '1x100'}
      - {series: 'hafleet_has_majority{fleet="shop",node="lb3"}', values: '0x100'}
      - {series: 'hafleet_problem{fleet="shop",node="lb3",id="backend-down",subject="site",nodes="lb3",severity="critical"}', values: '1x100'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="HafleetBackendDown"}', value: 1}, {labels: '{alertname="HafleetNoMajority"}', value: 1}]
  - name: losing the leader and then all agents raises both alerts
    interval: 15s
    input_series:
      - {series: 'up{job="hafleet",instance="lb1"}', values: '1x20 0x100'}
      - {series: 'hafleet_problem_seen{fleet="shop",node="lb1",id="no-leader",subject="",nodes="",severity="warning"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 45s, alertname: HafleetNoLeader, exp_alerts: []}
      - eval_time: 1m
        alertname: HafleetNoLeader
        exp_alerts:
          - exp_labels: {fleet: shop, id: no-leader, severity: warning}
            exp_annotations: {summary: "Fleet shop: no leader; spec changes, discovery and DNS updates are paused", runbook: "hafleet explain no-leader"}
      - {eval_time: 7m, alertname: HafleetNoAgent, exp_alerts: []}
      - eval_time: 7m15s
        alertname: HafleetNoAgent
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No hafleet agent is responding", runbook: "hafleet explain no-agent", description: "HAProxy keeps serving without its agent, but its health is unknown."}
