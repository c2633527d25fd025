#!/usr/bin/env bash
# Runs a Java program of librdkafka's tests from its source file, with the suite's Java client.
set -euo pipefail
exec java -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp "$SQ_JAVA_LIB/*" "$CLASSPATH/$1.java" "${@:2}"
