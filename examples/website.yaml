# A website with HTTPS, a canonical hostname, health checks, and a custom 503 page.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests, eject a server that fails requests, and keep serving if every health check fails.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: web
    # Ports 80 and 443, a Let's Encrypt certificate for each host, and a redirect to HTTPS.
    # The application reads the client IP from X-Forwarded-For, and the scheme from X-Forwarded-Proto.
    https: auto
    log: {target: /dev/log}
    redirects:
      - {host: example.com, www: add, code: 301}
    # Browsers cache HSTS and use only HTTPS for this period, so start with a few days.
    hsts: {days: 7}
    compression: true
    strict_paths: true
    routes:
      - {host: www.example.com, backend: site}

backends:
  - name: site
    health_check: {type: http, path: /healthz}
    servers: [10.0.1.11:8080, 10.0.1.12:8080]
    error_pages:
      503: |
        <!doctype html><title>Back soon</title>
        <h1>We are back in a few minutes</h1>
