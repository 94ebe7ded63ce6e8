# Three nodes on one machine, to try thrifty out: docker compose up --wait
#
# Programs on this machine reach the ring at 127.0.0.1:9900, and clients of Redis may use the ports 9900 to 9902 as
# their Sentinels. Run the tools in a container, because they also connect to the other nodes:
#
#   docker compose exec node1 storectl status
x-node: &node
  image: localhost/thrifty:0.8.0
  restart: unless-stopped
x-settings: &settings
  THRIFTY_PEER: node1,node2,node3
  THRIFTY_EXPECT: "3"
  # Only this machine can reach the nodes.
  THRIFTY_INSECURE: "yes"
services:
  node1:
    <<: *node
    ports: ["127.0.0.1:9900:9900"]
    environment: { <<: *settings, THRIFTY_ADVERTISE_REDIS: "127.0.0.1:9900" }
    volumes: ["data1:/data"]
  node2:
    <<: *node
    ports: ["127.0.0.1:9901:9900"]
    environment: { <<: *settings, THRIFTY_ADVERTISE_REDIS: "127.0.0.1:9901" }
    volumes: ["data2:/data"]
  node3:
    <<: *node
    ports: ["127.0.0.1:9902:9900"]
    environment: { <<: *settings, THRIFTY_ADVERTISE_REDIS: "127.0.0.1:9902" }
    volumes: ["data3:/data"]
volumes: { data1: {}, data2: {}, data3: {} }
