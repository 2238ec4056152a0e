# A mixed load on a cluster, and its check. Needs `common.sh` and kcat. The files lie in the current folder.

# A script may change these before `start_load`. A kind NAME is the function `load_NAME`, which gets the round's number.
load_kinds=(native kafka compacted group queue)
load_partitions=4
load_pause_seconds=0.3
load_jobs_taken_max=60

# Each kind notes in a file what the brokers have acknowledged, in rounds of 100 numbers.
load_native() { numbers "$1" | corelog produce orders && numbers "$1" >>orders.txt; }
load_kafka() { numbers "$1" | kcat -F kcat.properties -P -t clicks -X enable.idempotence=true && numbers "$1" >>clicks.txt; }
load_compacted() { numbers 0 | sed "s/$/:$1/" | corelog produce prices --key-separator : && echo "$1" >prices.txt; }
load_group() {
    corelog consume orders --group shop --count 50 --with partition,offset >round.out &&
        cat round.out >>group.txt || cat round.out >>group-unsure.txt
}
load_queue() {
    numbers "$1" | corelog queue send jobs && numbers "$1" >>jobs.txt
    corelog queue receive jobs --count "$load_jobs_taken_max" --accept --wait 1s >taken.out && cat taken.out >>accepted.txt || cat taken.out >>unsure.txt
}

# Lets kcat into a secured cluster. A script for a cluster without a key replaces this function.
print_kafka_login() { corelog user add shop --produce clicks --format librdkafka; }

# Optional argument: the addresses for Kafka's clients, if the brokers do not have the default ports.
start_load() {
    for topic in orders clicks; do corelog topic create "$topic" --partitions "$load_partitions"; done
    corelog topic create prices --partitions 2 --policy compact
    corelog queue create jobs --lease 5s --deliveries-max 100
    print_kafka_login >kcat.properties
    sed -i '/^bootstrap.servers/d' kcat.properties
    echo "bootstrap.servers=${1:-${CORELOG_BROKER//7420/9092}}" >>kcat.properties
    touch loading orders.txt accepted.txt unsure.txt group-unsure.txt
    for kind in "${load_kinds[@]}"; do
        (for ((round = 1; ; round++)); do [[ -e loading ]] || break; "load_$kind" "$round" || true; sleep "$load_pause_seconds"; done) >>load.log 2>&1 &
        echo $! >"load-$kind.pid"
    done
    wait_for 60 test -s group.txt -a -s accepted.txt -a -s clicks.txt
}

stop_load() {
    rm loading
    for file in load-*.pid; do wait "$(cat "$file")"; rm "$file"; done
}

# Checks that no acknowledged record, commit or acceptance is missing.
verify() {
    for topic in orders clicks; do
        corelog consume "$topic" | sort >read.out
        [[ -z $(sort "$topic.txt" | comm -23 - read.out) ]] || fail "acknowledged records of $topic are missing"
        [[ -z $(uniq --repeated read.out) ]] || fail "records of $topic are stored twice"
    done
    corelog consume prices --with key | awk -v least="$(cat prices.txt)" '
        { last[$1] = $2 } END { for (key in last) current += last[key] >= least; exit current != 100 }' || fail "a key has an old value"
    corelog consume orders --group shop --with partition,offset >>group.txt
    [[ -z $(sort group.txt | uniq --repeated) ]] || fail "the group has read committed records again"
    corelog queue receive jobs --count 1000000 --accept --wait 8s >>accepted.txt
    [[ -z $(sort accepted.txt | uniq --repeated) ]] || fail "an accepted job was delivered again"
    [[ -z $(sort jobs.txt | comm -23 - <(sort accepted.txt unsure.txt)) ]] || fail "a job is lost"
    echo "verified: $(wc -l <orders.txt) native records, $(wc -l <clicks.txt) of Kafka, $(wc -l <group.txt) commits, $(wc -l <accepted.txt) jobs"
}

# Call it after `verify`, which lets the group read to the end.
verify_group_has_read_all() {
    corelog consume orders --with partition,offset | sort >read.out
    [[ -z $(sort group.txt group-unsure.txt | comm -13 - read.out) ]] || fail "the group has skipped records"
}
