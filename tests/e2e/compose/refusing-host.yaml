# Stands in for Ubuntu 24.04, whose AppArmor lets a node create a user namespace, and then refuses its mounts.
x-node: &node
  security_opt: !override [apparmor=unconfined, seccomp=refusing-host.json, systempaths=unconfined]

services:
  node-1: *node
  node-2: *node
  node-3: *node
