---
# Starts a root CA rotation and waits until every live agent trusts the new root. The rest happens
# automatically in about a day. During a rotation, and for the 90 days in which offline hosts can
# still use the old root, this only reports progress. To start another rotation in that time:
#   ansible-playbook rotate-root.yml -e mesh_rotate_again=true
- name: Rotate the CA
  hosts: meshd[0]
  gather_facts: false
  become: true
  tasks:
    - name: Check whether a rotation is in progress
      ansible.builtin.command: mesh ca status --output=json
      check_mode: false
      changed_when: false
      register: rotate_before

    - name: Require that no intermediate rotation is in progress
      ansible.builtin.assert:
        that: rotate_scope in ['none', 'root']
        fail_msg: "the CA's {{ rotate_scope }} are being replaced, which takes a day at most: run this again then. See `mesh ca status`"
        quiet: true
      vars:
        rotate_scope: "{{ ((rotate_before.stdout | from_json).rotation | default({}, true)).scope | default('none') }}"

    - name: Start the rotation
      ansible.builtin.command: mesh ca rotate
      changed_when: true
      when:
        - rotate_ca.rotation is none
        - rotate_ca.former | length == 0 or mesh_rotate_again | default(false) | bool
      vars:
        rotate_ca: "{{ rotate_before.stdout | from_json }}"

    - name: Wait until every live agent trusts the new root
      ansible.builtin.command: mesh ca status --output=json
      check_mode: false
      changed_when: false
      register: rotate_now
      until:
        - rotate_now.rc == 0
        - rotate_phase == 'active'
      retries: "{{ mesh_rotate_patience | default(300) | int // 5 }}"
      delay: 5
      vars:
        rotate_phase: "{{ ((rotate_now.stdout | from_json).rotation | default({}, true)).phase | default('active') }}"

    - name: Read the rotation's progress
      ansible.builtin.command: mesh ca status
      check_mode: false
      changed_when: false
      register: rotate_told

    - name: Show it
      ansible.builtin.debug:
        msg: "{{ rotate_told.stdout_lines }}"
