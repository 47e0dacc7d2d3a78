# Sets up a fleet of three or more load balancers: ansible-playbook -i lb1,lb2,lb3 playbook.yml -e hafleet_package=…
- hosts: all
  become: true
  roles:
    - hafleet
