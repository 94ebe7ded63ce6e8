# Common tasks. `just` lists them.

# The commit of the last release.
released := "55af94b6"

default:
    @just --list

# Run all checks that a change must pass.
ci:
    bash .ci/run

# Run the slow checks, or some of their steps: `just long stories model`.
long *steps:
    bash .ci/long {{steps}}

# Torture real rings with new seeds for so many seconds. Words choose among the seeds: `just torture 600 full backup`.
torture seconds="600" *words:
    THRIFTY_TORTURE_SECONDS={{seconds}} THRIFTY_TORTURE_WITH="{{words}}" \
        cargo test --release --test thorough torture::seeds_on_request -- --ignored --nocapture

# Repeat seeds of the torture test. THRIFTY_PROGRAMS may name a folder with other programs: `just torture-seeds 17 4`.
torture-seeds +seeds:
    THRIFTY_TORTURE_SEEDS="{{seeds}}" \
        cargo test --release --test thorough torture::seeds_on_request -- --ignored --nocapture

# Send generated commands to a ring and to redis-server, and compare the replies: `just compare-redis 10000 0`.
compare-redis seeds="2000" first="0":
    THRIFTY_REDIS_SEEDS={{seeds}} THRIFTY_REDIS_FIRST_SEED={{first}} \
        cargo test --release --test thorough redis::compared -- --nocapture

# Simulate publishers, subscribers and Sentinels: `just simulate-pubsub 20000`.
simulate-pubsub seeds="2000":
    THRIFTY_SIM_SEEDS={{seeds}} cargo test --profile simulation --package thrifty-core --test sim redis:: -- --include-ignored

# Measure what a message of pub/sub costs rings of 3 and of 12 nodes. Needs redis-cli and redis-benchmark.
pubsub:
    bash benches/pubsub.sh

# Run Celery, socket.io and Traefik, which need pub/sub, on a ring that loses their node.
signals:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --bin storeserver --bin storectl
    bash tests/clients_of_redis/signals.sh "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/debug}"

# Start five nodes at the same time, again and again, and check that they always form one ring: `just starts 100`.
starts rounds="20":
    THRIFTY_STARTS={{rounds}} cargo test --release --test thorough five_nodes_started_at_once -- --nocapture

# Cut a node off while keys are written, and measure how fast and with how much traffic it catches up.
heal keys="100000":
    THRIFTY_HEAL_KEYS={{keys}} cargo test --release --test thorough partition:: -- --nocapture

# Measure what the faults of one node cost the clients of the others, beside etcd: `just killed --faults hangs --runs 3`.
killed *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "${PROFILE:-release}" --bin storeserver --bin storectl
    PYTHONPATH=benches python3 -B -m killed --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/${PROFILE:-release}}" {{flags}}

# Measure how soon clients of Redis leave a failed node, beside Redis with Sentinels. Needs root: `just failover --runs 1`.
failover *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "${PROFILE:-release}" --bin storeserver
    bash benches/failover/install.sh target/failover
    PYTHONPATH=benches python3 -B -m failover --clients target/failover \
        --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/${PROFILE:-release}}" {{flags}}

# Measure Celery, RQ and BullMQ, and the jobs that faults lose, beside Redis. Needs root: `just queues --faults cut`.
queues *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "${PROFILE:-release}" --bin storeserver
    bash benches/queues/install.sh target/queue-libraries
    PYTHONPATH=benches python3 -B -m queues --clients target/queue-libraries \
        --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/${PROFILE:-release}}" {{flags}}

# Measure what one node's slow link costs the others' clients, beside etcd: `just slow-link --rows 700ms`. Needs root.
slow-link *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "${PROFILE:-release}" --bin storeserver
    PYTHONPATH=benches python3 -B -m slow_link --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/${PROFILE:-release}}" {{flags}}

# Measure large rings and distant nodes: `just sizing --nodes 3 50 --loaded 3 24 --apart 30`.
sizing *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --release --bin storeserver --bin storebench
    PYTHONPATH=benches python3 -B -m sizing --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}" {{flags}}
    THRIFTY_LARGE_RING=1000 cargo test --quiet --package thrifty --lib large_ring -- --nocapture

# Upgrade a ring from the last release or from other commits: `just upgrade 1b92af14`.
upgrade +commits=released:
    THRIFTY_EARLIER_COMMITS="{{commits}}" bash .ci/long upgrade

# Compare ordinary work with a release. Needs root: `just against-release 55af94b6 --loads import`.
against-release commit=released *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --release
    earlier=$(.ci/earlier.sh {{commit}} release storeserver storectl storebench) && \
        earlier_python=$(.ci/python_client.sh {{commit}}) && python=$(.ci/python_client.sh) && \
        PYTHONPATH=benches python3 -B -m against_release --earlier "$earlier" --earlier-python "$earlier_python" \
        --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}" --python "$python" {{flags}}

# Run the deterministic simulator with many seeds: `just simulate 20000 0`.
simulate seeds="20000" first="0":
    THRIFTY_SIM_SEEDS={{seeds}} THRIFTY_SIM_FIRST_SEED={{first}} \
        cargo test --release --package thrifty-core --test sim -- --nocapture --include-ignored --skip mutant

# The same for groups: `just simulate-groups 100000 0`.
simulate-groups seeds="100000" first="0":
    THRIFTY_GROUPS_SEEDS={{seeds}} THRIFTY_GROUPS_FIRST_SEED={{first}} \
        cargo test --release --package thrifty-core --test groups -- --nocapture --include-ignored

# The same for the replicated log, with its model and its planted bugs: `just simulate-log 100000 0`.
simulate-log seeds="100000" first="0":
    THRIFTY_LOG_SEEDS={{seeds}} THRIFTY_LOG_FIRST_SEED={{first}} \
        cargo test --profile simulation --package thrifty-core --test log -- --include-ignored

# The same for the replica sets on top of that log: `just simulate-sets 20000 0`.
simulate-sets seeds="20000" first="0":
    THRIFTY_SETS_SEEDS={{seeds}} THRIFTY_SETS_FIRST_SEED={{first}} \
        cargo test --profile simulation --package thrifty-core --test sets -- --include-ignored

# Run complete servers on a simulated network: `just turmoil 5000 0`.
turmoil seeds="5000" first="0":
    THRIFTY_TURMOIL_SEEDS={{seeds}} THRIFTY_TURMOIL_FIRST_SEED={{first}} \
        cargo test --release --package thrifty --no-default-features --features store --test turmoil -- \
        --nocapture --include-ignored

# Find each planted bug with the simulator, within so many seeds.
mutants seeds="3000":
    THRIFTY_SIM_MUTANT_SEEDS={{seeds}} \
        cargo test --release --package thrifty-core --test sim -- --nocapture --include-ignored mutant

# Check every schedule of a few wrong clocks.
model:
    cargo test --release --package thrifty-core --test model -- --nocapture --test-threads=1

# Fuzz a decoder of external input: `just fuzz layout 10000000`. New inputs are kept in fuzz/target.
fuzz target runs="1000000":
    command -v cargo-fuzz >/dev/null || cargo install cargo-fuzz --locked
    bash fuzz/corpus.sh unpack {{target}}
    mkdir -p fuzz/target/kept/{{target}}
    cargo +nightly fuzz run --sanitizer none {{target}} \
        fuzz/target/kept/{{target}} fuzz/target/corpus/{{target}} fuzz/seeds/{{target}} -- \
        -runs={{runs}} -max_len=2048

# Add the new inputs that reach more code to the committed corpus.
fuzz-keep target:
    bash fuzz/corpus.sh unpack {{target}}
    cargo +nightly fuzz run --sanitizer none {{target}} \
        fuzz/target/corpus/{{target}} fuzz/seeds/{{target}} fuzz/target/kept/{{target}} -- \
        -merge=1 -use_counters=0 -max_len=2048
    bash fuzz/corpus.sh pack {{target}}

# Benchmark the pure layers.
bench:
    cargo bench --bench core

# Count the instructions of a ring for each request. Needs valgrind: `just instructions --loads SET --earlier DIR`.
instructions *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --release --bin storeserver --bin storebench
    PYTHONPATH=benches python3 -B -m instructions --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}" {{flags}}

# Build the programs with profile-guided optimisation, in target/tuned.
tuned:
    packaging/tune.sh

# Build and test all files of a release, in target/release-files.
release:
    packaging/release.sh

# Publish the files of a release. See docs/internals/releasing.md.
publish *parts:
    packaging/publish.sh {{parts}}

# Compare thrifty with etcd, Redis and an earlier build, in all rows or in some: `just peers 5 5 set get`.
peers seconds="5" rounds="5" *rows:
    bash benches/peers.sh {{seconds}} {{rounds}} {{rows}}

# Measure each feature through each interface, beside Redis or etcd: `just width --seconds 5 --rows script http-list`.
width *flags:
    [ -n "${PROGRAMS:-}" ] || cargo bench --quiet --no-run --bench etcd
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --release
    -bash benches/width/install.sh target/width
    PYTHONPATH=benches python3 -B -m width --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/release}" \
        --python target/width/python/bin/python --node-modules target/width/node_modules {{flags}}

# Measure backups of three nodes with so many gigabytes each, under load: `just backup 10 2`.
backup gigabytes="10" rounds="2":
    bash benches/backup.sh {{gigabytes}} {{rounds}}

# Measure transactions beside etcd, conditional writes and plain pipelines: `just transactions 5 3`.
transactions seconds="5" rounds="3":
    bash benches/transactions.sh {{seconds}} {{rounds}}

# Measure how fast and how many shards move in a group, and what its workers cost: `just groups 1000`.
groups workers="1000":
    THRIFTY_WORKERS={{workers}} cargo test --release --test it groups::measure -- --ignored --nocapture

# Measure listings in order beside those by segment: `just listing 1000000`.
listing keys="1000000":
    bash benches/listing.sh {{keys}}

# Measure how soon watches report writes, beside etcd: `just watch 10`.
watch seconds="10":
    bash benches/watch.sh {{seconds}}

# Measure how fast callers take turns at one lock, beside etcd: `just locks 10`.
locks seconds="10":
    bash benches/locks.sh {{seconds}}

# Send a ring ten times the load that it can serve, beside modest clients: `just overload --loads disk --runs 1`.
overload *flags:
    [ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "${PROFILE:-release}" --bin storeserver --bin storectl --bin storebench
    PYTHONPATH=benches python3 -B -m overload --programs "${PROGRAMS:-${CARGO_TARGET_DIR:-target}/${PROFILE:-release}}" {{flags}}

# Let each kind of greedy client meet a modest one. Needs root. Words choose among the rows: `just greedy Gets Large`.
greedy *words:
    THRIFTY_GREEDY_WITH="{{words}}" cargo test --release --test thorough greedy::no_greedy -- --ignored --nocapture

# Measure reads of popular keys by number of nodes, with and without caches. Needs root.
hot-key seconds="3" percent="10":
    bash benches/hot_key.sh {{seconds}} {{percent}}

# Fill a node with gigabytes of values, and measure what depends on the size: `just size 20 /mnt/disk`.
size gigabytes="20" folder=".":
    bash benches/size.sh {{gigabytes}} {{folder}}

# Measure how much of their rate normal clients keep during attacks.
abuse:
    cargo test --release --test thorough abuse::good_clients -- --ignored --nocapture
