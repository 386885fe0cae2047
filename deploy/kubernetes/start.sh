#!/bin/sh
# Starts the host of the pod named $POD in $NAMESPACE. See docs/operate/production.md.
set -eu
: "${DEPLOYMENT_ID:=7}" "${DATA:=/data}" "${TLS:=/tls}" "${SEED:=longboat:7000}"
: "${RAFT:=0.0.0.0:7000}" "${ENDPOINT:=0.0.0.0:7100}" "${METRICS:=0.0.0.0:9100}"

id=${POD##*-}
while read -r pod listed || [ -n "$pod" ]; do
    [ "$pod" != "$POD" ] || id=$listed
done <"$(dirname "$0")/host-ids"

# Each ID has its own directory, since the volume may still have that of a retired host.
mkdir -p "$DATA"
ln -sfn "host-$id" "$DATA/current"
cat >"$DATA/host.toml" <<END
host = { host_id = $id, deployment_id = $DEPLOYMENT_ID, data_dir = "$DATA/host-$id", listen_address = "$RAFT" }
discovery = { gossip = true, seeds = ["$SEED"], advertised_address = "$POD.longboat:${RAFT##*:}" }
tls = { ca_file = "$TLS/ca.pem", certificate_file = "$TLS/host-$id.pem", key_file = "$TLS/host-$id.key" }
admin = { enabled = true }
# Unlike the short name above, this name resolves in every namespace.
endpoint = { listen_address = "$ENDPOINT", advertised_address = "$POD.longboat.$NAMESPACE.svc:${ENDPOINT##*:}" }
metrics = { listen_address = "$METRICS" }
# In a cluster that 0.1.4 has created, "redis" has no transactions: move it to plain_key_spaces. Add other key spaces
# only after you have finalized that upgrade, since a rollback could not run them.
ranges = { key_spaces = ["redis"], plain_key_spaces = [] }
END
exec longboat serve --config "$DATA/host.toml"
