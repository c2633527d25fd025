#!/bin/sh
# The start of each maintainer script. No script starts or restarts a broker, or deletes its data, settings or user.
set -eu

has_systemd() {
  [ -d /run/systemd/system ]
}

# False for a unit that was installed by hand with a binary of its own.
unit_runs_package() {
  program=$(systemctl show --property=ExecStart --value sq.service | sed -n 's/^{ path=\([^ ]*\) .*/\1/p')
  [ "$(readlink -f "$program")" = /usr/bin/sq-broker ]
}
