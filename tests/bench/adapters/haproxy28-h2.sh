#!/bin/bash
MB_UPSTREAM=h2 exec "$MB_ROOT/adapters/haproxy28.sh" "$@"
