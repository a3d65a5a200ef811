# How Ansible reaches the hosts: as root, or as a user who may become root.
ansible_user: root

# The local package directory, from `packaging/build`. Leave it empty to use the hosts' repositories.
mesh_packages: "{{ playbook_dir }}/../target/packages"
