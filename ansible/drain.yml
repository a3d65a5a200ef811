---
# Drains or undrains hosts:
#   ansible-playbook drain.yml --limit web-7 -e mesh_reason="new disk"
#   ansible-playbook drain.yml --limit web-7 -e mesh_drain=false
- name: Drain
  hosts: agents
  gather_facts: false
  become: true
  tasks:
    - name: Require --limit
      ansible.builtin.assert:
        that: ansible_limit is defined
        fail_msg: "name the hosts: ansible-playbook drain.yml --limit web-7"
        quiet: true

    - name: Find the name of a group's host
      ansible.builtin.include_tasks: tasks/node-name.yml
      when: mesh_group is defined

    - name: Find a running server
      ansible.builtin.import_tasks: tasks/running-server.yml

    - name: Check whether it is drained
      ansible.builtin.command: "mesh node show --output=json {{ mesh_own_name }}"
      delegate_to: "{{ server_host }}"
      environment: "{{ server_environment }}"
      check_mode: false
      changed_when: false
      register: drain_node

    - name: Drain the node
      ansible.builtin.command:
        argv: [mesh, node, drain, "--reason={{ mesh_reason | default('ansible') }}", "{{ mesh_own_name }}"]
      delegate_to: "{{ server_host }}"
      environment: "{{ server_environment }}"
      changed_when: true
      when:
        - mesh_drain | default(true) | bool
        - (drain_node.stdout | from_json).node.drained is not defined

    - name: Undrain the node
      ansible.builtin.command:
        argv: [mesh, node, undrain, "{{ mesh_own_name }}"]
      delegate_to: "{{ server_host }}"
      environment: "{{ server_environment }}"
      changed_when: true
      when:
        - not (mesh_drain | default(true) | bool)
        - (drain_node.stdout | from_json).node.drained is defined

    - name: Wait until all agents have the change
      ansible.builtin.command: mesh wait
      delegate_to: "{{ server_host }}"
      environment: "{{ server_environment }}"
      changed_when: false
