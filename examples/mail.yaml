# Mail: SMTP and IMAP with the PROXY protocol, so that spam filters see the client IP.
version: 1

# Canary rollout: apply each change to one load balancer first, and roll back if its error rate regresses.
rollout: {}

defaults:
  # IMAP IDLE connections can be inactive for up to 30 minutes.
  timeouts: {client: 35m, server: 35m}

frontends:
  - name: smtp
    mode: tcp
    binds: [{port: 25}]
    default_backend: postfix
  - name: imaps
    mode: tcp
    binds: [{port: 993}]
    default_backend: dovecot

backends:
  - name: postfix
    mode: tcp
    health_check: {type: smtp, host: lb.example.com}
    servers:
      # In Postfix's master.cf, set -o smtpd_upstream_proxy_protocol=haproxy for this port.
      - {name: mx1, address: 10.0.10.11, port: 10025, send_proxy: true}
      - {name: mx2, address: 10.0.10.12, port: 10025, send_proxy: true}
  - name: dovecot
    mode: tcp
    # Source IP affinity keeps each client on the server that has cached its mailbox.
    balance: source
    hash_type: consistent
    health_check: {type: tcp}
    servers:
      # In Dovecot, set haproxy = yes for this port. Dovecot terminates TLS (passthrough).
      - {name: imap1, address: 10.0.10.21, port: 10993, send_proxy_v2: true}
      - {name: imap2, address: 10.0.10.22, port: 10993, send_proxy_v2: true}
