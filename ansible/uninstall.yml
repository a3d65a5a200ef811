---
# Takes hosts out of the mesh, and purges their packages. The control servers stay.
#   ansible-playbook uninstall.yml --limit web-7
#   ansible-playbook uninstall.yml --limit agents
- name: Prepare
  hosts: agents
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Require --limit
      ansible.builtin.assert:
        that: ansible_limit is defined
        fail_msg: "name the hosts: ansible-playbook uninstall.yml --limit web-7, or --limit agents for all"
        quiet: true

    - name: Check whether the agent is the host's resolver
      ansible.builtin.stat:
        path: /etc/mesh/resolv.conf
      register: uninstall_resolver

    - name: Require another resolver
      ansible.builtin.assert:
        that: not uninstall_resolver.stat.exists
        fail_msg: "the host would resolve no names: restore /etc/resolv.conf (see docs/how-to/dns.md), and delete /etc/mesh/resolv.conf"
        quiet: true

    # Otherwise closed ports would refuse the hosts that leave first.
    - name: Undo the adoption if all hosts leave
      ansible.builtin.import_tasks: tasks/adopt.yml
      vars:
        adopt_flags: [--undo]
      when: groups['agents'] is subset(ansible_play_hosts_all)

- name: Remove the hosts
  hosts: agents
  gather_facts: false
  become: true
  serial: 1
  tasks:
    - name: Leave the mesh
      ansible.builtin.command:
        cmd: >-
          mesh node leave --yes --max-wait={{ mesh_max_wait | default('30s') }}
          {{ '--force' if mesh_force | default(false) | bool else '' }}
        removes: /var/lib/mesh-agent/identity/node

    - name: Withdraw the consent to adoption
      ansible.builtin.file:
        path: /etc/mesh/adopt
        state: absent

    - name: List the installed packages
      ansible.builtin.package_facts:

    # Removing mesh would remove meshd too.
    - name: Purge the packages
      ansible.builtin.package:
        name: "{{ ['mesh-agent'] + ([] if 'meshd' in ansible_facts.packages else ['mesh']) }}"
        state: absent
        purge: "{{ omit if ansible_facts.packages.systemd[0].source == 'rpm' else true }}"
