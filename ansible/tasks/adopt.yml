---
# Runs `mesh service adopt` with adopt_flags on the first server. An undo reads no files.
- name: Switch the fleet, which includes the audit unless this is an undo
  ansible.builtin.command:
    argv: "{{ adopt_command + adopt_flags + (['--force'] if mesh_force | default(false) | bool else []) }}"
  vars:
    adopt_command: [mesh, service, adopt, --from=/etc/mesh/proposal, --output=json, "--max-wait={{ mesh_max_wait | default('30s') }}"]
    # Without pipelining, SSH allocates a terminal, so the command ends when the playbook is interrupted.
    ansible_ssh_pipelining: false
  delegate_to: "{{ groups['meshd'] | first }}"
  run_once: true
  register: adopt_result
  changed_when: adopt_result.rc != 0 or (adopt_result.stdout | from_json).changed
