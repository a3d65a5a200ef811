---
# Fetches the proposal for a fleet to this machine. Review it, and then run adopt.yml.
- name: Discover the fleet
  hosts: meshd[0]
  gather_facts: false
  become: true
  tasks:
    - name: Keep an earlier proposal, which may have been edited
      ansible.builtin.assert:
        that: mesh_proposal_replace | default(false) | bool or query('ansible.builtin.fileglob', mesh_proposal_path ~ '/*.toml') == []
        fail_msg: "{{ mesh_proposal_path }} has a proposal: commit it, and add -e mesh_proposal_replace=true"
        quiet: true

    - name: Write the proposal on the server
      ansible.builtin.command: mesh service discover --all --out=/run/mesh-proposal --force
      changed_when: false

    - name: Fetch it
      ansible.builtin.fetch:
        src: "/run/mesh-proposal/{{ item }}"
        dest: "{{ mesh_proposal_path }}/{{ item }}"
        flat: true
      loop: [policy.toml, hosts.toml]
