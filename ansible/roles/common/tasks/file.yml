---
# Installs the package common_name from a file on the Ansible controller.
- name: Find its file
  ansible.builtin.set_fact:
    common_files: "{{ lookup('ansible.builtin.fileglob', common_packages ~ '/' ~ common_pattern, wantlist=true) }}"
    common_rpms: "{{ [] if ansible_loop.first else common_rpms }}"
  vars:
    common_pattern: "{{ common_name ~ common_dash ~ (common_version or '[0-9]*') ~ common_suffix }}"

- name: Require exactly one file
  ansible.builtin.assert:
    that: common_files | length == 1
    fail_msg: >-
      {{ common_packages }} has {{ common_files | length }} packages of {{ common_name }} for this host, expected one:
      build them with packaging/build, or select one with mesh_version
    quiet: true

- name: Install the file
  when: common_here == '' or (common_upgrade and common_here != common_offered)
  vars:
    common_offered: "{{ (common_files[0] | basename)[common_name | length + 1 : -(common_suffix | length)] }}"
    common_here: >-
      {{ ansible_facts.packages[common_name] | default([]) | map(attribute='version') | join }}{{
         ('-' ~ ansible_facts.packages[common_name][0].release) if common_name in ansible_facts.packages and common_rpm else '' }}
    common_there: "/var/tmp/{{ common_files[0] | basename }}"
  block:
    - name: Copy it
      ansible.builtin.copy:
        src: "{{ common_files[0] }}"
        dest: "{{ common_there }}"
        owner: root
        group: root
        mode: "0644"

    - name: Install it
      ansible.builtin.apt:
        deb: "{{ common_there }}"
        allow_downgrade: "{{ common_upgrade | bool }}"
      when: not (common_rpm or ansible_check_mode)

    - name: Remove the copy
      ansible.builtin.file:
        path: "{{ common_there }}"
        state: absent
      changed_when: false
      when: not common_rpm

    - name: Queue it for DNF
      ansible.builtin.set_fact:
        common_rpms: "{{ common_rpms + [common_there] }}"
      when: common_rpm

- name: Install all files at once
  when: common_rpm and ansible_loop.last and common_rpms | length > 0 and not ansible_check_mode
  block:
    - name: Install them with DNF
      ansible.builtin.dnf:
        name: "{{ common_rpms }}"
        disable_gpg_check: true
        allow_downgrade: "{{ common_upgrade | bool }}"

    - name: Remove the copies
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: "{{ common_rpms }}"
      changed_when: false
