# Internal tools with optional client certificates (mTLS), and basic authentication outside the office.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # Retry safe requests. With a health check, the preset also ejects failing servers.
  resilient: true
  timeouts: {http_request: 10s}

frontends:
  - name: staff
    binds:
      - port: 443
        tls:
          certificates: [tools.example.com.pem]
          # The CA that issues staff certificates: a file in each node's certificate directory.
          client_ca: staff-ca.pem
          client_verify: optional
          # Passes the client certificate's subject to the application. Client-supplied values are stripped.
          client_header: X-Client-Subject
    forwarded: true
    log: {target: /dev/log}
    access:
      # Generate the hash with `openssl passwd -6`. This password is "change-me".
      - host: wiki.example.com
        realm: Wiki
        users: {ada: $6$example$xvA9KRQ7M5IuGbFAMkMnp9q1cfUhY68HOAdRZxC.aie3FbUKhqd7QlIsTC7Cs2uc4Sj302iNdNgJUdzChPliB.}
        # The office network is exempt from authentication.
        without_password: [192.0.2.0/24]
    strict_paths: true
    routes:
      - {host: wiki.example.com, backend: wiki}
    default_backend: tools

backends:
  - name: wiki
    servers: [10.0.8.11:8080]
  - name: tools
    servers: [10.0.8.21:8080]
