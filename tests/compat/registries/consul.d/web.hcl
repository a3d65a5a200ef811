service {
  name = "web"
  port = 8080
  tags = ["blue"]
  meta { version = "1" }

  connect { sidecar_service { proxy {
    upstreams = [
      { destination_name = "orders", local_bind_port = 9001 },
      { destination_name = "db", local_bind_port = 9002, datacenter = "dc2" },
    ]
  } } }

  checks {
    http     = "http://localhost:8081/health?full=1"
    header   = { x-probe = ["consul"] }
    interval = "5s"
  }
  checks { ttl = "1m30s" }
}
