# An active/passive pair: clients connect to a virtual IP (VIP) that keepalived moves to a healthy load balancer.
# Install keepalived on both nodes. Add a witness, so that changes keep a quorum while one load balancer is down.
version: 1

addresses:
  # An unused address in the nodes' subnet. Its last byte is the VRRP router ID, unless you set `id`.
  - {ip: 192.0.2.20}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: web
    binds:
      # A bind without an address also listens on the VIP.
      - {port: 80}
    forwarded: true
    strict_paths: true
    default_backend: site

backends:
  - name: site
    health_check: {type: http, path: /healthz}
    servers: [10.0.1.11:8080, 10.0.1.12:8080]
