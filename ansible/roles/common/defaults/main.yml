---
# The package of the daemon that the calling role installs.
common_package: mesh
# The package directory on the Ansible controller. Empty means the hosts' own repositories.
common_packages: "{{ mesh_packages | default(playbook_dir ~ '/../target/packages') }}"
# The version to install if several are available, such as 0.1.4-1.
common_version: "{{ mesh_version | default('') }}"
# Whether to replace a different installed version.
common_upgrade: "{{ mesh_upgrade | default(false) }}"
# DNF downgrades mesh only together with all packages that require the newer version.
common_wanted: >-
  {{ ['mesh', common_package] + (['meshd', 'mesh-agent'] | select('in', ansible_facts.packages) | list if common_rpm and common_upgrade else []) }}
# Package file names follow the host's format: mesh_0.1.4-1_amd64.deb, mesh-0.1.4-1.x86_64.rpm.
common_like: "{{ ansible_facts.packages.systemd[0] }}"
common_rpm: "{{ common_like.source == 'rpm' }}"
common_dash: "{{ '-' if common_rpm else '_' }}"
common_suffix: "{{ ('.' ~ common_like.arch ~ '.rpm') if common_rpm else ('_' ~ common_like.arch ~ '.deb') }}"
# The API addresses of the control servers, in inventory order.
common_server_text: >-
  {% for host in groups['meshd'] -%}
  {% set vars = hostvars[host] -%}
  {% set name = vars.mesh_server_host | default(vars.ansible_host | default(host)) -%}
  {{ name }}:{{ vars.mesh_api_port | default(7300) }}{%- if not loop.last %},{% endif -%}
  {% endfor %}
common_servers: "{{ common_server_text | replace(' ', '') | split(',') }}"
