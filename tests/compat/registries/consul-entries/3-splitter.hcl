Kind   = "service-splitter"
Name   = "orders"
Splits = [{ Weight = 90 }, { Weight = 10, ServiceSubset = "canary" }]
