---
- name: Write the settings
  ansible.builtin.template:
    src: meshd.toml.j2
    dest: /etc/mesh/meshd.toml
    owner: root
    group: root
    mode: "0644"
  notify: Restart meshd

- name: Check whether this server was set up
  ansible.builtin.stat:
    path: /var/lib/meshd/server.json
  register: meshd_identity

- name: Create the mesh
  ansible.builtin.include_tasks: init.yml
  when: inventory_hostname == meshd_first

- name: Join the cluster
  ansible.builtin.include_tasks: join.yml
  when:
    - inventory_hostname != meshd_first
    - not meshd_identity.stat.exists

- name: Start the server
  ansible.builtin.systemd_service:
    name: meshd
    state: started
    enabled: true
  register: meshd_started

- name: Restart it now if its settings changed
  ansible.builtin.meta: flush_handlers

- name: Wait until this server is ready
  ansible.builtin.uri:
    url: "https://{{ meshd_api_address }}/v1/ready"
    # Mesh certificates name identities, not hosts. This readiness probe sends no secret.
    validate_certs: false
  register: meshd_ready
  until: meshd_ready is succeeded
  retries: 60
  delay: 1
