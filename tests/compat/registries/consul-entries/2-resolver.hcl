Kind           = "service-resolver"
Name           = "orders"
DefaultSubset  = "v1"
ConnectTimeout = "1.5s"
Subsets = {
  "v1"   = { Filter = "Service.Meta.version == 1" }
  canary = { Filter = "canary in Service.Tags" }
}
Failover = { canary = { ServiceSubset = "v1" } }
