# PostgreSQL: separate ports for writes to the primary and reads from replicas.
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
    # The check sends a startup message as this user, without a password. It cannot distinguish a primary from a replica.
    # With Patroni, check its REST API instead: {type: http, path: /primary, port: 8008}.
    health_check: {type: pgsql, user: haproxy}
    servers:
      - {name: db1, address: 10.0.9.11, port: 5432}
  - name: replicas
    mode: tcp
    balance: leastconn
    health_check: {type: pgsql, user: haproxy}
    servers:
      - {name: db2, address: 10.0.9.12, port: 5432}
      # The primary serves reads when no replica is up.
      - {name: db1, address: 10.0.9.11, port: 5432, backup: true}
