- name: Record each node's address for the seed list
  ansible.builtin.set_fact:
    hafleet_address: "{{ hafleet_address }}"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ hafleet_package }}"
    dest: /var/cache/hafleet.deb
    mode: "0644"

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/hafleet.deb
    allow_downgrade: true

- name: Create the identity directory
  ansible.builtin.file:
    path: /etc/hafleet/identity
    state: directory
    owner: root
    group: hafleet
    mode: "0750"

- name: Copy the node's certificate and key
  ansible.builtin.copy:
    src: "{{ hafleet_identities }}/{{ hafleet_node_id }}/{{ item }}"
    dest: "/etc/hafleet/identity/{{ item }}"
    owner: root
    group: hafleet
    mode: "0640"
  loop: [ca.pem, cert.pem, key.pem]
  no_log: true
  notify: Restart the agent

- name: Write the agent configuration
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/hafleet/agent.toml
    owner: root
    group: hafleet
    mode: "0640"
  notify: Restart the agent

- name: Check the agent configuration, the certificate and the host
  ansible.builtin.command: hafleet agent --check
  changed_when: false

- name: Start the agent
  ansible.builtin.service:
    name: hafleet
    enabled: true
    state: started
