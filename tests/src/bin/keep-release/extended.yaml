version: 1
rollout: {waves: [[lb3], 100%], settle: 10m}
global: {threads: 1}
files:
  deny.txt: {from: deny.txt}
  pebble.pem: {from: pebble.pem}
addresses:
  - {ip: 192.0.2.20}
certificates:
  - {name: shop, names: [127.0.0.11, 127.0.0.12, 127.0.0.13], issuers: [@ISSUER@]}
frontends:
  - name: web
    binds:
      - {address: node, port: 80}
      - {address: node, port: 8080}
      - {address: node, port: 8443, tls: {certificates: [shop]}}
    access: [{deny_file: deny.txt}]
    raw:
      - http-response set-header x-version @VERSION@
    default_backend: site
backends:
  - name: site
    servers:
      - {name: site1, address: 127.0.0.21, port: 9000}
      - {name: site2, address: 127.0.0.22, port: 9000}
