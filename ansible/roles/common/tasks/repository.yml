---
# Installs the package common_name from the host's repositories.
- name: Update the package index
  ansible.builtin.apt:
    update_cache: true
  changed_when: false
  when: not (common_rpm or ansible_check_mode)

- name: Install it from a repository
  ansible.builtin.package:
    name: "{{ common_name }}{{ (('-' if common_rpm else '=') ~ common_version) if common_version else '' }}"
    state: "{{ 'latest' if common_upgrade and not common_version else 'present' }}"
