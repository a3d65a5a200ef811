---
# The servers choose the name of a group's host.
- name: Read the agent's settings
  ansible.builtin.slurp:
    src: /etc/mesh/agent.toml
  register: node_name_settings

- name: Use the node name in them
  ansible.builtin.set_fact:
    mesh_name: "{{ node_name_settings.content | b64decode | regex_findall('^node = .([a-z0-9-]+)', multiline=true) | first }}"
