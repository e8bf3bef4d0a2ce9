#!/usr/bin/env bash
# One Pulsar (broker, bookie and metadata in one process) for tests: pulsar.sh FOLDER PORT
#
# Prints the client (PORT) and admin (PORT + 1) URLs once it is ready; PORT + 2 is used too. Runs in the foreground
# until SIGTERM. Data persists in FOLDER. Needs Java 25, curl, and Maven 3.10, which downloads 278 MB the first time.
# ADDRESS overrides the listen address 127.0.0.1. EXTRA_PROPERTIES adds settings, one per line.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
mkdir -p "$1" "$here/../../.services"
folder=$(cd "$1" && pwd)
port=$2
host=${ADDRESS:-127.0.0.1}
jars=$here/../../.services/pulsar.jars

if ! [ "$jars" -nt "$here/pulsar-pom.xml" ] || ! [ -e "$(cut -d: -f1 "$jars")" ]; then
  mvn -q -B -ntp -s "$here/maven-settings.xml" -f "$here/pulsar-pom.xml" \
    validate org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath -Dmdep.outputFile="$jars" >&2
fi

# Without allowEphemeralPorts the bookie ignores its configured port. The bookie's nettyMaxFrameSizeBytes must exceed the
# broker's maxMessageSize, or a message with a size between the two hangs its producer.
cat >"$folder/standalone.conf" <<PROPERTIES
clusterName=standalone
bindAddress=$host
advertisedAddress=$host
brokerServicePort=$port
webServicePort=$((port + 1))
allowEphemeralPorts=true
allowLoopback=true
listeningInterface=lo
loadBalancerEnabled=false
loadManagerClassName=org.apache.pulsar.broker.loadbalance.NoopLoadManager
webSocketServiceEnabled=false
brokerShutdownTimeoutMs=5000
numHttpServerThreads=8
managedLedgerDefaultEnsembleSize=1
managedLedgerDefaultWriteQuorum=1
managedLedgerDefaultAckQuorum=1
managedLedgerCacheSizeMB=64
allowAutoTopicCreation=false
ledgerStorageClass=org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage
dbStorage_writeCacheMaxSizeMb=64
dbStorage_readAheadCacheMaxSizeMb=32
dbStorage_rocksDB_blockCacheSize=16777216
maxMessageSize=5242880
nettyMaxFrameSizeBytes=5253120
journalSyncData=true
journalMaxGroupWaitMSec=1
diskUsageThreshold=0.99
diskUsageWarnThreshold=0.99
${EXTRA_PROPERTIES:-}
PROPERTIES
cat >"$folder/log4j2.xml" <<'XML'
<?xml version="1.0" encoding="UTF-8"?>
<Configuration status="WARN">
  <Appenders><Console name="out"><PatternLayout pattern="%d{HH:mm:ss.SSS} %p %c{1} %m%n"/></Console></Appenders>
  <Loggers><Root level="warn"><AppenderRef ref="out"/></Root></Loggers>
</Configuration>
XML

opens=()
for package in java.base/{java.lang,java.nio,java.util.zip,jdk.internal.misc,jdk.internal.platform} \
  java.management/sun.management jdk.management/com.sun.management.internal; do
  opens+=("--add-opens=$package=ALL-UNNAMED")
done
# Using only the C1 compiler halves startup time.
OTEL_SDK_DISABLED=true java -Xms256m -Xmx768m -XX:MaxDirectMemorySize=768m -XX:TieredStopAtLevel=1 \
  -XX:+ExitOnOutOfMemoryError "${opens[@]}" -Dio.netty.tryReflectionSetAccessible=true \
  -Dlog4j2.configurationFile="$folder/log4j2.xml" -cp "$(cat "$jars")" org.apache.pulsar.PulsarStandaloneStarter \
  --config "$folder/standalone.conf" --metadata-dir "$folder/metadata" --bookkeeper-dir "$folder/bookkeeper" \
  --bookkeeper-port $((port + 2)) --no-functions-worker --no-stream-storage >"$folder/broker.log" 2>&1 &
broker=$!
trap 'kill "$broker" 2>/dev/null || true' EXIT TERM INT
until curl -sf --noproxy '*' -m 2 -o /dev/null "http://$host:$((port + 1))/admin/v2/namespaces/public/default"; do
  kill -0 "$broker" 2>/dev/null || { tail -30 "$folder/broker.log" >&2; exit 1; }
  sleep 0.2
done
echo "pulsar://$host:$port http://$host:$((port + 1))"
wait "$broker" || wait "$broker" || true # the first wait ends on the signal, the second when the broker exits
