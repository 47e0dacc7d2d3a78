# AWS: servers discovered in EC2, healthy load balancers published in Route 53, and a certificate from Let's Encrypt.
# Each agent needs IAM permissions, and `addresses.public = "imds"` in agent.toml (docs: EC2 and Route 53 tutorial).
version: 1

certificates:
  # Issued and renewed automatically. The DNS-01 challenge uses the zone in `dns.records`.
  - {names: [www.example.com], challenge: dns}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: web
    # Ports 80 and 443 with the certificate above, a redirect to HTTPS, and forwarded headers.
    https: auto
    strict_paths: true
    default_backend: app

backends:
  - name: app
    health_check: {type: http, path: /healthz}
    # Running instances with this tag are added and removed without a reload.
    sources:
      - ec2: {tags: {role: web}, port: 8080}

dns:
  records:
    # A load balancer that fails or is drained is removed from the record.
    - {zone: example.com, name: www.example.com, ttl: 30s}
