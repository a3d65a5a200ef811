---
# At least agent_well_before of the host's instances must be healthy.
- name: Wait until the host is alive and its instances are healthy
  ansible.builtin.command: "mesh node show --output=json {{ mesh_own_name }}"
  delegate_to: "{{ groups['meshd'] | first }}"
  check_mode: false
  changed_when: false
  register: agent_node
  until:
    - agent_node.rc == 0
    - (agent_node.stdout | from_json).node.liveness == 'alive'
    - agent_well | int >= agent_well_before | default(0) | int
  retries: 60
  delay: 1
  vars:
    agent_well: >-
      {{ (agent_node.stdout | from_json).instances | selectattr('spec.health', 'equalto', 'passing') | length }}

- name: Wait until all agents have the latest revision
  ansible.builtin.command: mesh wait
  delegate_to: "{{ groups['meshd'] | first }}"
  check_mode: false
  changed_when: false
