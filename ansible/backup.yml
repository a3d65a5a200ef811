---
# Fetches a backup to this machine. It does not contain the key-encryption key; store that separately.
- name: Backup
  hosts: meshd[0]
  gather_facts: false
  become: true
  vars:
    backup_name: "mesh-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.snap"
    backup_folder: "{{ mesh_backups | default(playbook_dir ~ '/backups') }}"
  tasks:
    - name: Find a running server
      ansible.builtin.import_tasks: tasks/running-server.yml

    - name: Create a temporary directory on the server
      ansible.builtin.tempfile:
        state: directory
      delegate_to: "{{ server_host }}"
      check_mode: false
      register: backup_there
      changed_when: false

    - name: Fetch the backup
      delegate_to: "{{ server_host }}"
      environment: "{{ server_environment }}"
      block:
        - name: Save and verify the backup
          ansible.builtin.command: "mesh snapshot {{ item }} {{ backup_there.path }}/mesh.snap"
          loop: [save, inspect]
          changed_when: item == 'save'

        - name: Create the local backup directory
          ansible.builtin.file:
            path: "{{ backup_folder }}"
            state: directory
            mode: "0700"
          delegate_to: localhost
          become: false

        - name: Fetch it
          ansible.builtin.fetch:
            src: "{{ backup_there.path }}/mesh.snap"
            dest: "{{ backup_folder }}/{{ backup_name }}"
            flat: true
      always:
        - name: Remove the temporary directory
          ansible.builtin.file:
            path: "{{ backup_there.path }}"
            state: absent
          check_mode: false
          changed_when: false
