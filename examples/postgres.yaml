# PostgreSQL with Patroni: separate ports for writes to the primary and reads from replicas.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Pooled connections can be idle for a long time.
  timeouts: {client: 1h, server: 1h}

frontends:
  - name: write
    mode: tcp
    binds: [{port: 5432}]
    # Allow only the application networks.
    access: [{allow: [10.0.0.0/8, 127.0.0.0/8]}]
    default_backend: primary
  - name: read
    mode: tcp
    binds: [{port: 5433}]
    access: [{allow: [10.0.0.0/8, 127.0.0.0/8]}]
    default_backend: replicas

backends:
  - name: primary
    mode: tcp
    # Patroni's REST API responds with 200 only on the current primary.
    # Without Patroni, list only the primary and use {type: pgsql, user: haproxy}, which cannot tell it from a replica.
    health_check: {type: http, path: /primary, port: 8008}
    # The replicas fail this check by design, so they are not reported as problems.
    expected_up: 1
    # After a failover, close the sessions on the former primary, so that their clients reconnect to the new one.
    close_when_down: true
    servers:
      - {name: db1, address: 10.0.9.11, port: 5432}
      - {name: db2, address: 10.0.9.12, port: 5432}
      - {name: db3, address: 10.0.9.13, port: 5432}
  - name: replicas
    mode: tcp
    balance: leastconn
    # To let the primary serve reads too, check /read-only and remove `expected_up`.
    health_check: {type: http, path: /replica, port: 8008}
    expected_up: 2
    servers:
      - {name: db1, address: 10.0.9.11, port: 5432}
      - {name: db2, address: 10.0.9.12, port: 5432}
      - {name: db3, address: 10.0.9.13, port: 5432}
