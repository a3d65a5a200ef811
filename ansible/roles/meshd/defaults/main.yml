---
meshd_host: "{{ mesh_server_host | default(ansible_host | default(inventory_hostname)) }}"
meshd_listen: "{{ mesh_server_listen | default('[::]') }}"
meshd_api_address: "{{ meshd_host }}:{{ mesh_api_port | default(7300) }}"
meshd_raft_address: "{{ meshd_host }}:{{ mesh_raft_port | default(7301) }}"
meshd_first: "{{ groups['meshd'] | first }}"
meshd_settings: "{{ mesh_server_settings | default({}) }}"
