#!/usr/bin/env bash
# run-test.sh COMMAND...: nextest's runner. It gives a test a temporary directory in memory, where syncs cost nothing,
# unless the test is in the group `disk` of .config/nextest.toml.
[ -z "${LONGBOAT_MEMORY_DIR:-}" ] || [ "${NEXTEST_TEST_GROUP:-}" = disk ] || export TMPDIR=$LONGBOAT_MEMORY_DIR
exec "$@"
