# First run: sudo mesh agent containers install docker --service client,api
services:
  api:
    image: busybox
    command: [sh, -c, "echo ok >/tmp/health && exec httpd -f -p 8080 -h /tmp"]
    deploy: { replicas: 2 }
    labels: { mesh.service: api, mesh.port: "8080", mesh.check: /health }
  client:
    image: busybox
    command: [sh, -c, "while sleep 1; do wget -qO- http://api:8080/health; done"]
    labels: { mesh.service: client }
