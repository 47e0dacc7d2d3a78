# A WebSocket chat alongside a website, with long-lived connections balanced by least connections.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

global:
  # How long connections may stay open after a reload.
  hard_stop_after: 2h

frontends:
  - name: web
    binds:
      - {port: 443, tls: {certificates: [chat.example.com.pem]}}
    forwarded: true
    log: {target: /dev/log}
    strict_paths: true
    routes:
      - {path_prefix: /socket, backend: sockets}
    default_backend: pages

backends:
  - name: sockets
    balance: leastconn
    health_check: {type: http, path: /healthz}
    # How long connections to a removed server may stay open.
    drain_timeout: 30m
    servers:
      - {name: chat1, address: 10.0.6.11, port: 8080}
      - {name: chat2, address: 10.0.6.12, port: 8080}
  - name: pages
    servers:
      - {name: pages1, address: 10.0.6.21, port: 8080}
