---
- name: Require one credential for the group
  ansible.builtin.assert:
    that: (mesh_group_token is defined) != (mesh_group_jwt_command is defined and mesh_group_ca_pin is defined)
    fail_msg: "mesh_group needs either mesh_group_token, or mesh_group_jwt_command and mesh_group_ca_pin"
    quiet: true

- name: Copy the group's token to the host
  ansible.builtin.copy:
    content: "{{ mesh_group_token | trim }}\n"
    dest: /etc/mesh/group.token
    owner: root
    group: root
    mode: "0600"
  when: mesh_group_token is defined
  no_log: true

- name: Write the group's settings
  ansible.builtin.template:
    src: group.env.j2
    dest: /etc/mesh/group.env
    owner: root
    group: root
    mode: "0644"

# `mesh group join` writes the node's name and the servers above this block.
- name: Write the agent's other settings
  ansible.builtin.blockinfile:
    path: /etc/mesh/agent.toml
    block: "{{ lookup('ansible.builtin.template', 'agent.toml.j2') }}"
    create: true
    mode: "0644"

# mesh-group would start even if the join failed, so its failure is reported here.
- name: Join the group
  ansible.builtin.systemd_service:
    name: mesh-group-join
    state: started
  when: not (mesh_agent_identity.stat.exists or mesh_agent_image)

- name: Join at boot and leave at shutdown
  ansible.builtin.systemd_service:
    name: mesh-group
    state: "{{ omit if mesh_agent_image else 'started' }}"
    enabled: true
