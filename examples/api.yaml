# An API with per-key rate limits, CORS, and separate backends for reads and writes.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: api
    binds:
      - {port: 443, tls: {certificates: [api.example.com.pem]}}
    forwarded: true
    log: {target: /dev/log}
    # CORS: allow browser requests from these origins.
    cors: {origins: ["https://app.example.com", "http://localhost:3000"], credentials: true}
    rate_limits:
      # One limit per API key, and one per client IP across all keys.
      - {requests: 1000, per: 1m, by: header, header: X-Api-Key}
      - {requests: 2000, per: 1m}
    response_headers:
      set: {Cache-Control: no-store}
      remove: [Server, X-Powered-By]
    strict_paths: true
    routes:
      # Strip /v1 before forwarding to the old version.
      - {path_prefix: /v1, strip_prefix: true, backend: old}
      - {methods: [GET, HEAD], backend: read}
    default_backend: write

backends:
  - name: old
    servers: [10.0.4.11:8080]
  - name: read
    health_check: {type: http, path: /ready, expect_status: "200"}
    servers: [10.0.4.21:8080, 10.0.4.22:8080]
  - name: write
    health_check: {type: http, path: /ready, expect_status: "200"}
    servers: [10.0.4.31:8080]
