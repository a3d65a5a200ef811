---
mesh_agent_settings: {}
mesh_agent_adopt: false
mesh_agent_names: true
mesh_agent_containers: {}
mesh_agent_services: "{{ mesh_node_services | default([]) }}"
mesh_agent_host_files: "{{ mesh_host_files | default({}) }}"
mesh_agent_image: "{{ mesh_group is defined and mesh_group_image | default(false) | bool }}"
