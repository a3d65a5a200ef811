---
# Switches a fleet to the reviewed proposal of discover.yml, or back. After an interruption, run it again.
#   ansible-playbook adopt.yml
#   ansible-playbook adopt.yml -e mesh_adopt_undo=true
- name: Adopt the fleet
  hosts: meshd[0]
  gather_facts: false
  become: true
  vars:
    adopt_undo: "{{ mesh_adopt_undo | default(false) }}"
    adopt_times:
      - --audit-for={{ mesh_adopt_audit_for | default('1d') }}
      - --check-for={{ mesh_adopt_check_for | default('30s') }}
  tasks:
    - name: Copy the proposal to the server
      ansible.builtin.copy:
        src: "{{ mesh_proposal_path }}/{{ item }}"
        dest: /etc/mesh/proposal/
        owner: root
        group: root
        mode: "0644"
      loop: [policy.toml, hosts.toml]
      when: not adopt_undo | bool

    - name: Apply or undo it
      ansible.builtin.import_tasks: tasks/adopt.yml
      vars:
        adopt_flags: "{{ ['--undo'] if adopt_undo | bool else adopt_times }}"
