---
- name: Wait until this server is a healthy voter
  ansible.builtin.command: mesh server list --output=json
  delegate_to: "{{ groups['meshd'] | first }}"
  check_mode: false
  changed_when: false
  register: server_list
  until:
    - server_list.rc == 0
    - server_self | length == 1
    - server_self[0].voter
    - (server_self[0].health | default({}, true)).well | default(false)
  retries: 60
  delay: 1
  vars:
    server_self: "{{ server_list.stdout | from_json | selectattr('name', 'equalto', mesh_own_name) | list }}"
