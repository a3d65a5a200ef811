---
# The host's name in the mesh: `mesh_name`, or its inventory name without the domain.
mesh_own_name: "{{ mesh_name | default(inventory_hostname_short | lower) }}"
# The directory of a fleet's proposal on the Ansible controller.
mesh_proposal_path: "{{ [playbook_dir, mesh_proposal | default('fleet') | expanduser] | path_join }}"
