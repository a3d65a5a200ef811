---
- name: Create a join token
  ansible.builtin.command:
    argv: [mesh, server, add, "{{ mesh_own_name }}", --ttl=10m]
  delegate_to: "{{ meshd_first }}"
  register: meshd_token
  changed_when: true
  no_log: true

- name: Join and remove the token
  block:
    - name: Copy the token to the host
      ansible.builtin.copy:
        content: "{{ meshd_token.stdout | trim }}\n"
        dest: /etc/mesh/server-join.token
        owner: root
        group: root
        mode: "0600"
      no_log: true

    - name: Join the cluster
      ansible.builtin.command:
        argv:
          - mesh
          - server
          - join
          - --token-file=/etc/mesh/server-join.token
          - "{{ common_servers[0] }}"
        creates: /var/lib/meshd/server.json
  always:
    - name: Remove the token
      ansible.builtin.file:
        path: /etc/mesh/server-join.token
        state: absent
