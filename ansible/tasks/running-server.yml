---
# Sets server_host to the first server that runs, and server_environment to what `mesh` needs there.
- name: Find a server
  check_mode: false
  block:
    # With run_once, an unreachable server would end the play. The module would print pages of properties.
    - name: Check which servers run # noqa: command-instead-of-module
      ansible.builtin.command: systemctl is-active meshd
      delegate_to: "{{ item }}"
      loop: "{{ groups['meshd'] }}"
      ignore_unreachable: true
      failed_when: false
      changed_when: false
      register: server_units

    - name: Choose the first of them
      ansible.builtin.set_fact:
        server_host: "{{ server_running | first }}"
        server_environment: "{{ {} if server_running[0] == groups['meshd'][0] else server_access }}"
      vars:
        server_access:
          MESH_TOKEN_FILE: /run/mesh-ansible.token
          MESH_ADDR: >-
            {% set host = hostvars[server_running | first] -%}
            {{ host.mesh_server_host | default(host.ansible_host) | default(host.inventory_hostname) }}:{{ host.mesh_api_port | default(7300) }}
        # If no server runs, the next command reports the first server's error.
        server_running: >-
          {{ server_units.results | selectattr('stdout', 'defined') | selectattr('stdout', 'eq', 'active')
             | map(attribute='item') | list or groups['meshd'] }}

    # Only the first server keeps an admin token.
    - name: Create a short-lived token on another server
      ansible.builtin.command: mesh token rescue --ttl=1h --out=/run/mesh-ansible.token
      delegate_to: "{{ server_host }}"
      run_once: true
      when: server_host != groups['meshd'][0]
      changed_when: false
      # The servers may still be electing a leader.
      register: server_token
      until: server_token is succeeded
      retries: 5
