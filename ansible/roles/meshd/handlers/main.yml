---
- name: Restart meshd
  ansible.builtin.systemd_service:
    name: meshd
    state: restarted
  # A server that has just started already has the new settings.
  when: meshd_started is not changed
