# The user that Ansible connects as: root, or a user who can become root.
ansible_user: root

# The local package directory, from `packaging/build`. Leave it empty to use the hosts' repositories.
mesh_packages: "{{ playbook_dir }}/../target/packages"
