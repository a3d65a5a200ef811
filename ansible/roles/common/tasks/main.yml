---
# The name must contain a letter, because the short name of an IP address is just its first number.
- name: Validate the host's mesh name
  ansible.builtin.assert:
    that: mesh_own_name is match('(?=.*[a-z])[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
    fail_msg: >-
      {{ inventory_hostname }} would be "{{ mesh_own_name }}" in the mesh, but a name needs a letter
      and may contain only a-z, 0-9 and inner hyphens: set another with mesh_name
    quiet: true

- name: List the installed packages
  ansible.builtin.package_facts:

- name: Install or upgrade packages
  ansible.builtin.include_tasks:
    file: "{{ 'repository.yml' if common_packages == '' else 'file.yml' }}"
  loop: "{{ common_wanted | unique | reject('in', [] if common_upgrade else ansible_facts.packages) | list }}"
  loop_control:
    loop_var: common_name
    extended: true

# The remaining tasks cannot run in check mode without the packages.
- name: Stop here in check mode on a new host
  ansible.builtin.meta: end_host
  when:
    - ansible_check_mode
    - common_package not in ansible_facts.packages
