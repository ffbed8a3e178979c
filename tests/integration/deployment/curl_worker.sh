#!/usr/bin/env bash
# A worker made of curl, for the queue $1. Like the Node.js example, it prints a line for each job.
post() {
  curl --silent --cacert "$TIMEBALL_CA_FILE" --oauth2-bearer "$TIMEBALL_API_KEY" \
    --retry 30 --retry-delay 1 --retry-all-errors --json "$2" "$TIMEBALL_URLS$1"
}
trap exit TERM
for ((number = 0; ; number++)); do
  claimed=$(post /v1/claims '{"queue": "'$1'", "worker": "curl", "wait_ms": 2000, "lease_ms": 30000,
    "request_id": "'$$-$number'"}')
  [[ $claimed =~ \"execution_id\":\"([0-9-]+)\".*\"token\":([0-9]+) ]] || continue
  echo "${BASH_REMATCH[1]} started"
  sleep 2
  post "/v1/executions/${BASH_REMATCH[1]}/complete" '{"token": '${BASH_REMATCH[2]}'}' >/dev/null
done
