---
# The servers choose the name of a group's host.
- name: Ask the agent for its node name
  ansible.builtin.command: mesh agent status --output=json
  check_mode: false
  changed_when: false
  failed_when: node_name_status.stdout == ''
  register: node_name_status

- name: Use that name
  ansible.builtin.set_fact:
    mesh_name: "{{ (node_name_status.stdout | from_json).node }}"
