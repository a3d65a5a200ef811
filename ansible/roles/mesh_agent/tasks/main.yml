---
- name: Check the host files
  ansible.builtin.command:
    argv: [mesh, lint, "-"]
    stdin: "{{ item.value }}"
  loop: "{{ mesh_agent_host_files | dict2items }}"
  loop_control:
    label: "{{ item.key }}"
  check_mode: false
  changed_when: false

- name: Check whether this host has joined
  ansible.builtin.stat:
    path: /var/lib/mesh-agent/identity/node
  register: mesh_agent_identity

- name: Read the node policy
  ansible.builtin.command:
    argv: [mesh, node, show, "{{ mesh_own_name }}", --output=json]
  delegate_to: "{{ groups['meshd'] | first }}"
  when: mesh_agent_identity.stat.exists and mesh_agent_services | length > 0 and mesh_group is not defined
  register: mesh_agent_node
  check_mode: false
  changed_when: false

- name: Update the node policy
  ansible.builtin.command:
    argv: "{{ ['mesh', 'node', 'policy', mesh_own_name] + (mesh_agent_wanted | map('regex_replace', '^', '--service=') | list) }}"
  delegate_to: "{{ groups['meshd'] | first }}"
  when: mesh_agent_node is not skipped and mesh_agent_allowed | sort != mesh_agent_wanted | sort
  vars:
    mesh_agent_allowed: "{{ (mesh_agent_node.stdout | from_json).node.policy.services | default([]) }}"
    # An adoption adds its services to the node policy, and they must stay.
    mesh_agent_wanted: "{{ mesh_agent_services | union(mesh_agent_allowed) if mesh_agent_adopt | bool else mesh_agent_services }}"
  changed_when: true

- name: Install the units of pools
  ansible.builtin.include_tasks: pools.yml
  when: mesh_pool_units is defined

- name: Write the host files
  ansible.builtin.copy:
    content: "{{ item.value }}"
    dest: "/etc/mesh/services.d/{{ item.key }}"
    owner: root
    group: root
    mode: "0644"
  loop: "{{ mesh_agent_host_files | dict2items }}"
  loop_control:
    label: "{{ item.key }}"

# The role never deletes this file, because that would take the host's services off the mesh at once.
- name: Opt in to adoption
  ansible.builtin.copy:
    content: ""
    dest: /etc/mesh/adopt
    owner: root
    group: root
    mode: "0644"
  when: mesh_agent_adopt | bool

- name: Join the mesh
  ansible.builtin.include_tasks: join.yml
  when: not mesh_agent_identity.stat.exists and mesh_group is not defined

- name: Join a host group
  ansible.builtin.include_tasks: group.yml
  when: mesh_group is defined

- name: Write the settings
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/mesh/agent.toml
    owner: root
    group: root
    mode: "0644"
  when: mesh_group is not defined

- name: Start the agent
  ansible.builtin.systemd_service:
    name: mesh-agent
    state: "{{ omit if mesh_agent_image else 'started' }}"
    enabled: true

# A reload drops no requests. Check on every run, even if nothing changed: an earlier run may have
# been interrupted, and a package upgrade succeeds even if its reload fails.
- name: Reload the agent if its binary or configuration is newer
  ansible.builtin.shell:
    cmd: |
      set -e
      began=$(systemctl show --timestamp=us+utc -P ExecMainStartTimestamp mesh-agent)
      newer=$(find /usr/bin/mesh-agent /etc/mesh/agent.toml -newerct "$began")
      [ -n "$newer" ] || exit 0
      echo "$newer"
      systemctl reload mesh-agent && exit 0
      journalctl -q -n 1 -p err -o cat _SYSTEMD_UNIT=mesh-agent.service >&2
      exit 1
  register: mesh_agent_newer
  when: not mesh_agent_image
  changed_when: mesh_agent_newer.stdout != ''

# Enables DNS names such as orders.mesh, and confirmed transparent proxy rules.
- name: Enable mesh DNS names and nftables rules
  ansible.builtin.systemd_service:
    name: mesh-net
    state: "{{ omit if mesh_agent_image else 'started' }}"
    enabled: true
  when: mesh_agent_names

- name: Check whether the host has systemd-resolved
  ansible.builtin.stat:
    path: /run/systemd/resolve
  register: mesh_agent_resolver

- name: Report that DNS names do not resolve yet
  ansible.builtin.debug:
    msg: >-
      {{ inventory_hostname }} has no systemd-resolved. Configure its resolver to send mesh queries to the
      agent, or names such as orders.mesh will not resolve. See docs/how-to/dns.md
  when:
    - mesh_agent_names
    - not mesh_agent_resolver.stat.exists

- name: Set up container platforms
  ansible.builtin.include_tasks: containers.yml
  when: not mesh_agent_image
