#cloud-config
# One server of a cluster, on any cloud. Give it to the first server with the package's address below. When that one runs, type
# `flynn-host token` there once for each other server, and start it with this file, its own `hostname`, and the printed command
# in place of `flynn-host init …`. At last type `flynn-host bootstrap -n 3 --domain DOMAIN` on the first.
# A server that replaces the first must join, too: `init` would found another, empty cluster.
#
# Whoever can read a server's user data finds a token there that this server has used up. It opens nothing any more.
hostname: server1
packages: [curl]
runcmd:
  - |
    set -eu
    # cloud-init sets no HOME, which `flynn-host bootstrap` needs if you add it here.
    export HOME=/root
    curl -fsSLo /tmp/flynn.deb https://packages.example.test/flynn_0.2.0_amd64.deb
    apt-get install -y /tmp/flynn.deb
    for unit in postgresql mariadb redis-server; do systemctl disable --now "$unit" || true; done
    # If the server's first address is a public one, set up the firewall of docs/three-servers.md before this line.
    # Add `--network own` if the teams do not trust each other.
    flynn-host init --addr "$(hostname -I | cut -d ' ' -f 1)"
    systemctl enable --now flynn-host
