#!/usr/bin/env bash
# Stands in for the system programs that the runbook calls, on the machines of support/deployment/machines.py.
# It acts as the program whose name it is called by. $MACHINES has one directory per host.
set -euo pipefail

case $(basename "$0") in
ssh)
  host=${1#root@}; shift
  exec nsenter --target="$(cat "$MACHINES/$host/pid")" -n -m \
    env -i PATH="$PATH" ROOT="$MACHINES/$host" UNIT_COMMAND="$UNIT_COMMAND" sh -c "$*" ;;
scp)
  target=${!#}; target=${target#root@}
  cp "${@:1:$#-1}" "$MACHINES/${target%%:*}${target#*:}" ;;
useradd) # the namespace has one user id
  echo "${!#}:x:0:0::/:/bin/false" >> /etc/passwd
  echo "${!#}:x:0:" >> /etc/group ;;
python3)
  [ "$*" = "-m venv /opt/timeball" ]
  ln -s "$0" /opt/timeball/bin/pip ;;
pip) # the machine already has this checkout's `timeball`
  wheel=${!#}
  [ -f "$3" ] && [ -f "${wheel%\[server\]}" ] ;;
systemctl)
  unit=${!#}; pid_file=$ROOT/service.pid
  [ -f "/etc/systemd/system/${unit%@*}@.service" ]
  case $1 in
  enable)
    [ ! -f "$pid_file" ]
    (
      ${UNIT_COMMAND//%i/${unit#*@}} &
      echo $! > "$pid_file"
      wait $! || true
      rm "$pid_file"
    ) < /dev/null >> "$ROOT/log" 2>&1 & ;;
  stop)
    kill "$(cat "$pid_file")"
    while [ -f "$pid_file" ]; do sleep 0.05; done ;;
  disable) # a removed node stops by itself
    while [ -f "$pid_file" ]; do sleep 0.05; done ;;
  *) exit 1 ;;
  esac ;;
esac
