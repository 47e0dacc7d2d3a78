# Blue-green deployment: testers use the new version first, then other traffic shifts gradually.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: web
    binds:
      - {port: 80}
    forwarded: true
    log: {target: /dev/log}
    strict_paths: true
    routes:
      # Testers opt in with a header.
      - {headers: {X-Version: green}, backend: green}
      # Raise the percentage in steps, without a reload; 0 disables it. Each client IP stays on one version.
      - {share: 10, share_by: address, backend: green}
    default_backend: blue

backends:
  - name: blue
    health_check: {type: http, path: /healthz}
    servers: [10.0.7.11:8080, 10.0.7.12:8080]
  - name: green
    health_check: {type: http, path: /healthz}
    servers: [10.0.7.21:8080]
