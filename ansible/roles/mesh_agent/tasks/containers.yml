---
- name: Create the directory of grants
  ansible.builtin.file:
    path: /etc/mesh/containers.d
    state: directory
    owner: root
    group: root
    mode: "0755"
  when: mesh_agent_containers | length > 0

- name: Write the grants of container platforms
  ansible.builtin.copy:
    content: "{{ item.value }}"
    dest: "/etc/mesh/containers.d/{{ item.key }}.toml"
    owner: root
    group: root
    mode: "0644"
  loop: "{{ mesh_agent_containers | dict2items }}"
  loop_control:
    label: "{{ item.key }}"

- name: Install container platforms
  ansible.builtin.command:
    argv: [mesh, agent, containers, install, "{{ item }}", --output=json]
  loop: "{{ mesh_agent_containers | list }}"
  register: mesh_agent_platform
  changed_when: (mesh_agent_platform.stdout | from_json).changed

- name: Look for container platforms
  ansible.builtin.shell:
    cmd: |
      [ ! -e /run/docker.sock ] || echo docker
      [ ! -e /run/libpod ] || echo podman
      [ ! -e /var/lib/kubelet ] || echo kubernetes
      ! command -v nomad >/dev/null || echo nomad
  register: mesh_agent_found
  check_mode: false
  changed_when: false

- name: Offer the others
  ansible.builtin.debug:
    msg: >-
      {{ inventory_hostname }} has {{ item }}. With mesh_agent_containers.{{ item }}, its containers join
      the mesh by a label. See docs/reference/containers.md
  loop: "{{ mesh_agent_found.stdout_lines | difference(mesh_agent_containers | list) }}"
