# HAProxy keeps serving while its agent restarts. Restart one node at a time, so that the fleet keeps accepting writes.
- name: Restart the agent
  ansible.builtin.service:
    name: hafleet
    state: restarted
  throttle: 1
