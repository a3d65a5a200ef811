---
- name: Write the template units of pools
  ansible.builtin.copy:
    content: "{{ item.value }}"
    dest: "/etc/systemd/system/{{ item.key }}"
    owner: root
    group: root
    mode: "0644"
  loop: "{{ mesh_pool_units | dict2items }}"
  loop_control:
    label: "{{ item.key }}"

# On every run, because an earlier one may have been interrupted. Running slots are not restarted.
- name: Load the units
  ansible.builtin.systemd_service:
    daemon_reload: true
