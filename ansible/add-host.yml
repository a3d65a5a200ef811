---
# Adds hosts from the inventory to the mesh, and waits until they have joined:
#   ansible-playbook add-host.yml --limit web-9
- name: Validate the arguments
  hosts: all
  gather_facts: false
  tasks:
    - name: Require --limit
      ansible.builtin.assert:
        that: ansible_limit is defined
        fail_msg: "name the hosts: ansible-playbook add-host.yml --limit web-9"
        quiet: true

- name: Control servers
  hosts: meshd
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  roles:
    - role: meshd
  post_tasks:
    - name: Wait until it votes
      ansible.builtin.include_tasks: tasks/server-is-back.yml

- name: Hosts
  hosts: agents
  gather_facts: false
  become: true
  roles:
    - role: mesh_agent
  post_tasks:
    - name: Find the name of a group's host
      ansible.builtin.include_tasks: tasks/node-name.yml
      when: mesh_group is defined

    - name: Wait until the host is registered
      ansible.builtin.include_tasks: tasks/agent-is-back.yml
