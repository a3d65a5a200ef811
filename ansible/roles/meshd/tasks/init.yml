---
# If the first server has lost its disk, do not create a new mesh while the others still have one.
- name: Check whether another server has the mesh
  ansible.builtin.stat:
    path: /var/lib/meshd/server.json
  delegate_to: "{{ item }}"
  loop: "{{ groups['meshd'] | difference([inventory_hostname]) }}"
  when: not meshd_identity.stat.exists
  register: meshd_others

- name: Require that no other server has a mesh
  ansible.builtin.assert:
    that: meshd_others.results | default([]) | selectattr('stat.exists', 'defined') | selectattr('stat.exists') | list | length == 0
    fail_msg: >-
      {{ inventory_hostname }} has no data, but other servers of the inventory have a mesh. On one of those, run
      `mesh token rescue` and `mesh server add {{ mesh_own_name }}` (see docs/how-to/manage-servers.md), join this server, and run this again
    quiet: true

- name: Configure the CLI
  ansible.builtin.template:
    src: cli.toml.j2
    dest: /etc/mesh/cli.toml
    owner: root
    group: root
    mode: "0644"

- name: Create the mesh, its CA and the admin token
  ansible.builtin.command:
    argv: "{{ meshd_init + (['--trust-domain', mesh_trust_domain] if mesh_trust_domain is defined else []) }}"
    creates: /var/lib/meshd/server.json
  vars:
    meshd_init:
      - mesh
      - init
      - --datacenter={{ mesh_datacenter | default('dc1') }}
      - --access={{ mesh_access | default('enforce') }}
