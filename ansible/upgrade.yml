---
# Upgrades every host to the version in `mesh_packages`, one at a time: followers, the leader, then
# agents. It stops at the first host that does not recover. Fix that host and run it again.
- name: Check the control servers
  hosts: meshd
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Find the leader
      ansible.builtin.command: mesh server list --output=json
      delegate_to: "{{ groups['meshd'] | first }}"
      check_mode: false
      changed_when: false
      register: upgrade_servers

    - name: Require that all servers are healthy
      ansible.builtin.assert:
        that: upgrade_sick | length == 0
        fail_msg: "nothing was upgraded, because these servers are unhealthy: {{ upgrade_sick | join(', ') }}. See `mesh server list`"
        quiet: true
      vars:
        upgrade_sick: >-
          {{ upgrade_servers.stdout | from_json | rejectattr('health.well') | map(attribute='name') | list }}

    - name: Put the leader last
      ansible.builtin.group_by:
        key: "{{ 'mesh_leader' if upgrade_leads | length > 0 else 'mesh_followers' }}"
      changed_when: false
      vars:
        upgrade_leads: >-
          {{ upgrade_servers.stdout | from_json | selectattr('leader') | selectattr('name', 'equalto', mesh_own_name) | list }}

- name: Upgrade the followers
  hosts: mesh_followers
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  vars:
    mesh_upgrade: true
  roles:
    - role: meshd
  post_tasks:
    - name: Wait until it is healthy
      ansible.builtin.include_tasks: tasks/server-is-back.yml

# The leader transfers leadership when it stops.
- name: Upgrade the leader
  hosts: mesh_leader
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    mesh_upgrade: true
  roles:
    - role: meshd
  post_tasks:
    - name: Wait until it is healthy
      ansible.builtin.include_tasks: tasks/server-is-back.yml

- name: Agents
  hosts: agents
  gather_facts: false
  become: true
  serial: "{{ mesh_upgrade_batch | default(1) }}"
  any_errors_fatal: true
  vars:
    mesh_upgrade: true
  pre_tasks:
    - name: Find the name of a group's host
      ansible.builtin.include_tasks: tasks/node-name.yml
      when: mesh_group is defined

    - name: Record the health of its instances
      ansible.builtin.command: "mesh node show --output=json {{ mesh_own_name }}"
      delegate_to: "{{ groups['meshd'] | first }}"
      check_mode: false
      changed_when: false
      register: upgrade_node
  roles:
    - role: mesh_agent
  post_tasks:
    - name: Wait until it has recovered
      ansible.builtin.include_tasks: tasks/agent-is-back.yml
      vars:
        agent_well_before: >-
          {{ (upgrade_node.stdout | from_json).instances | selectattr('spec.health', 'equalto', 'passing') | length }}
