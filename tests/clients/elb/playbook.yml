# Tests the ELB-compatible API with Ansible's Classic Load Balancer module, including idempotence.
- hosts: localhost
  connection: local
  gather_facts: false
  vars:
    agent: &agent
      name: by-ansible
      endpoint_url: "{{ lookup('env', 'ELB_URL') }}"
      region: eu-west-1
      wait: false # the module would wait for network interfaces in EC2
    balancer: &balancer
      <<: *agent
      state: present
      listeners:
        - {protocol: http, load_balancer_port: 8090, instance_port: 9000}
      health_check:
        {ping_protocol: http, ping_port: 9000, ping_path: /healthz, response_timeout: 2, interval: 5, unhealthy_threshold: 2, healthy_threshold: 2}
      stickiness: {type: loadbalancer, enabled: true, expiration: 300}
      connection_draining_timeout: 60
      idle_timeout: 90
      instance_ids: [site1]
      purge_instance_ids: true
      tags: {team: web}
  tasks:
    - name: Create a load balancer
      amazon.aws.elb_classic_lb: &desired
        <<: *balancer
        zones: [eu-west-1a, eu-west-1b]
    - name: Check that a second run changes nothing
      amazon.aws.elb_classic_lb: *desired
      register: second_run
      failed_when: second_run is changed
    - name: Remove a zone
      amazon.aws.elb_classic_lb:
        <<: *balancer
        zones: [eu-west-1a]
        purge_zones: true
      register: zone_removal
      failed_when: zone_removal is not changed or zone_removal.elb.zones != ['eu-west-1a']
    - name: Delete the load balancer
      amazon.aws.elb_classic_lb:
        <<: *agent
        state: absent
