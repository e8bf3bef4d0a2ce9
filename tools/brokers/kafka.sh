#!/usr/bin/env bash
# One Kafka broker for tests: kafka.sh FOLDER PORT
#
# Clients use 127.0.0.1:PORT, which is printed once the broker is ready; PORT + 1 is used too. Runs in the foreground
# until SIGTERM. Data persists in FOLDER. Needs Java 25 and Maven 3.10, which downloads 69 MB the first time.
# ADDRESS overrides the listen address. For a cluster, NODE is this broker's id and VOTERS lists the controller ports
# (PORT + 1) of all brokers, as 1@HOST:PORT,2@HOST:PORT,…
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
mkdir -p "$1" "$here/../../.services"
folder=$(cd "$1" && pwd)
port=$2
host=${ADDRESS:-127.0.0.1}
jars=$here/../../.services/kafka.jars

if ! [ "$jars" -nt "$here/kafka-pom.xml" ] || ! [ -e "$(cut -d: -f1 "$jars")" ]; then
  mvn -q -B -ntp -s "$here/maven-settings.xml" -f "$here/kafka-pom.xml" \
    validate org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath -Dmdep.outputFile="$jars" >&2
fi

cat >"$folder/server.properties" <<PROPERTIES
process.roles=broker,controller
node.id=${NODE:-1}
controller.quorum.voters=${VOTERS:-1@$host:$((port + 1))}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://$host:$port,CONTROLLER://$host:$((port + 1))
broker.session.timeout.ms=3000
log.dirs=$folder/data
auto.create.topics.enable=false
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
PROPERTIES

# Using only the C1 compiler halves startup time.
java=(java -Xms256m -Xmx512m -XX:TieredStopAtLevel=1 -XX:+ExitOnOutOfMemoryError
  -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info
  -cp "$(cat "$jars")")
if ! [ -e "$folder/data/meta.properties" ]; then
  "${java[@]}" kafka.tools.StorageTool format --cluster-id ElanusTestElanusTestEQ --config "$folder/server.properties" \
    >"$folder/broker.log" 2>&1 || { cat "$folder/broker.log" >&2; exit 1; }
fi

"${java[@]}" kafka.Kafka "$folder/server.properties" >"$folder/broker.log" 2>&1 &
broker=$!
trap 'kill "$broker" 2>/dev/null || true' EXIT TERM INT
until grep -q 'Kafka Server started' "$folder/broker.log"; do
  kill -0 "$broker" 2>/dev/null || { tail -30 "$folder/broker.log" >&2; exit 1; }
  sleep 0.1
done
echo "$host:$port"
wait "$broker" || wait "$broker" || true # the first wait ends on the signal, the second when the broker exits
