# The scenarios add nginx and PostgreSQL on this host to the mesh without Ansible.
mesh_node_services: [pages, db, chat, feed]
mesh_host_files:
  talk.toml: |
    [instance.chat]
    service = "chat"
    port    = 7001
    unit    = "talk.service"

    [[instance.chat.check]]
    tcp      = true
    interval = "1s"

    [instance.feed]
    service = "feed"
    port    = 7002
    unit    = "talk.service"

    [[instance.feed.check]]
    tcp      = true
    interval = "1s"
