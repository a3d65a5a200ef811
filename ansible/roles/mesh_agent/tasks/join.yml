---
- name: Require at least one service
  ansible.builtin.assert:
    that: mesh_agent_services | length > 0 or mesh_agent_adopt | bool
    fail_msg: "mesh_node_services of {{ inventory_hostname }} is empty: list the services that the node may host, or set mesh_agent_adopt"
    quiet: true

- name: Create a join token
  ansible.builtin.command:
    argv: "{{ mesh_agent_token_command + (mesh_agent_services | map('regex_replace', '^', '--service=') | list) }}"
  vars:
    mesh_agent_token_command:
      - mesh
      - token
      - create
      - --node={{ mesh_own_name }}
      - --ttl=10m
      - --note=ansible
  delegate_to: "{{ groups['meshd'] | first }}"
  register: mesh_agent_token
  changed_when: true
  no_log: true

# The unit passes the token to the agent, and deletes it after enrollment.
- name: Copy the token to the host
  ansible.builtin.copy:
    content: "{{ mesh_agent_token.stdout | trim }}\n"
    dest: /etc/mesh/join.token
    owner: root
    group: root
    mode: "0600"
  no_log: true
