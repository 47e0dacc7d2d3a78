# The fleet name. Must match the name in the fleet's certificates.
hafleet_fleet: shop
# The path, on the Ansible control node, of the Debian package built by `make packages`.
hafleet_package: hafleet.deb
# A directory on the control node with one subdirectory per node, containing ca.pem, cert.pem and key.pem from `hafleet pki
# issue`.
hafleet_identities: identities
hafleet_node_id: "{{ inventory_hostname_short }}"
hafleet_address: "{{ ansible_default_ipv4.address }}"
# Seed nodes, which an agent contacts first to find the fleet.
hafleet_seeds: "{{ ansible_play_hosts_all | map('extract', hostvars, 'hafleet_address') | list }}"
# Additional agent.toml settings, by section: {haproxy: {certificate_dir: /etc/ssl/fleet}}
hafleet_settings: {}
