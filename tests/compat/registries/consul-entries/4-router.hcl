Kind = "service-router"
Name = "orders"
Routes = [
  {
    Match { HTTP { PathPrefix = "/v2.1", Header = [{ Name = "x-user", Suffix = ".test" }] } }
    Destination {
      ServiceSubset      = "canary"
      RequestTimeout     = "2s"
      NumRetries         = 3
      RetryOnStatusCodes = [503]
    }
  },
  {
    Match { HTTP { Header = [{ Name = "x-beta", Present = true, Invert = true }] } }
    Destination { ServiceSubset = "v1" }
  },
  {
    Match { HTTP { PathPrefix = "/old/" } }
    Destination { PrefixRewrite = "/" }
  },
]
