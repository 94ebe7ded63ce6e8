# Three nodes on one machine, to try thrifty out: docker compose up --wait
#
# Programs on this machine reach the ring at 127.0.0.1:9900. Run the tools in a container, because they also connect to
# the other nodes:
#
#   docker compose exec node1 storectl status
x-node: &node
  image: localhost/thrifty:0.9.0
  restart: unless-stopped
  environment:
    THRIFTY_PEER: node1,node2,node3
    THRIFTY_EXPECT: "3"
    # Only this machine can reach the nodes.
    THRIFTY_INSECURE: "yes"
services:
  node1:
    <<: *node
    ports: ["127.0.0.1:9900:9900"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    volumes: ["data2:/data"]
  node3:
    <<: *node
    volumes: ["data3:/data"]
volumes: { data1: {}, data2: {}, data3: {} }
