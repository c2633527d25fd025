#!/bin/bash
# Tests the Debian package and the archive. `.ci/release test_package` runs it in a virtual machine, which it changes.
# Each test continues from the one before, so the first failure ends the run.
set -euo pipefail
[[ $(</proc/cmdline) == *systemd.run=/test/package.sh* ]] || { echo "run this with .ci/release test_package" && exit 1; }
exec >/dev/console 2>&1
cd /test
export DEBIAN_FRONTEND=noninteractive SYSTEMD_PAGER=''
passed=0
trap 'echo "FAILED in $test: $BASH_COMMAND"; journalctl --no-pager -n 30 -u sq; echo "$passed passed, 1 failed"' EXIT

# block PAGE HEADING NUMBER: prints a code block of a section of the manual.
block() {
  awk -v heading="$2" -v number="$3" '
    /^```/ { inside = !inside; count += inside; next }
    !inside && sub(/^#+ /, "") { section = $0; count = 0 }
    inside && section == heading && count == number { print; found = 1 }
    END { exit !found }' "/test/$1.md"
}

# recipe HEADING [PAGE] [NUMBER]
recipe() {
  local script
  script=$(block "${2:-deployment}" "$1" "${3:-1}")
  bash -eo pipefail -c "$script"
}

# systemctl returns before the broker listens.
wait_until_serving() {
  # shellcheck disable=SC2016
  timeout 300 sh -c 'until "$0" topic list >/dev/null 2>&1; do sleep 1; done' "${1:-sq-broker}"
}

pid() {
  systemctl show --property=MainPID --value sq
}

# has_records RECORD...: kcat waits for a broker that is starting.
has_records() {
  [[ $(timeout 600 kcat -C -e -E -q -m 300 -b 127.0.0.1:9092 -t demo) == "$(printf '%s\n' "$@")" ]]
}

runs() {
  [[ /proc/$(pid)/exe -ef $1 ]]
}

both_commands_work() {
  [[ -z $(dpkg --verify sq sq-broker 2>&1) ]]
  [[ $(sq --help) == *OpenPGP* && $(sq-broker --help) == *Kafka* ]]
}

test_install() {
  [[ -z $(type -P cargo rustc cc) ]]
  SECONDS=0
  recipe "Debian package"
  echo "The first record was read $SECONDS s after the installation began."
  has_records hello
  runs /usr/bin/sq-broker
  [[ $(stat -c %U "/proc/$(pid)" /var/lib/sq/@stamp) == $'sq\nsq' ]]
}

test_sequoia_second() {
  dpkg --install /sequoia.deb
  both_commands_work
}

test_completion() (
  # shellcheck source=/dev/null
  source /usr/share/bash-completion/completions/sq-broker
  [[ $(complete -p) == *' -F _sq_broker sq-broker' && $(compgen -A function _sq) == _sq_broker ]]
  COMP_WORDS=(sq-broker topic cr) COMP_CWORD=2
  _sq_broker sq-broker cr topic
  [[ ${COMPREPLY[*]} == create ]]
)

test_change_of_version() {
  local before package
  echo 'topic.retention.ms = -1' >>/etc/sq/sq.toml
  cp /etc/sq/sq.toml edited.toml
  recipe "5. Start the brokers" production 2
  has_records hello
  [[ -e /var/lib/sq/@member ]]
  for package in older.deb sq-broker_*.deb; do
    before=$(pid)
    [[ $(dpkg --install "$package") == *"one at a time"* ]]
    # Ubuntu does this after each upgrade.
    [[ $(needrestart -r a -l 2>&1) == *"being deferred"*"restart sq.service"* ]]
    [[ $(pid) == "$before" && $(readlink "/proc/$before/exe") == *"(deleted)" ]]
    cmp edited.toml /etc/sq/sq.toml
    echo "$package" | kcat -P -b 127.0.0.1:9092 -t demo
    systemctl restart sq
    runs /usr/bin/sq-broker
    wait_until_serving
  done
  has_records hello older.deb sq-broker_*.deb
}

test_remove_and_purge() {
  local data
  dpkg --remove sq-broker
  [[ $(pid) == 0 && ! -e /usr/bin/sq-broker && ! -L /etc/systemd/system/multi-user.target.wants/sq.service ]]
  data=$(ls -lR --full-time /var/lib/sq)
  dpkg --purge sq-broker
  [[ $(ls -lR --full-time /var/lib/sq) == "$data" && $(stat -c %U /var/lib/sq) == sq ]]
  cmp edited.toml /etc/sq/sq.toml
  [[ $(sq --help) == *OpenPGP* ]]
}

test_lost_settings() {
  mv /etc/sq /etc/sq.saved
  [[ $(dpkg --install sq-broker_*.deb) == *"sq.toml is missing"* && ! -e /etc/sq ]]
  dpkg --purge sq-broker
  mv /etc/sq.saved /etc/sq
}

test_reinstall_beside_sequoia() {
  [[ $(dpkg --install sq-broker_*.deb) == *"is not running"* && $(pid) == 0 ]]
  both_commands_work
  cmp edited.toml /etc/sq/sq.toml
  systemctl start sq
  has_records hello older.deb sq-broker_*.deb
}

# The manual's secured cluster, with one broker.
test_secured() (
  systemctl stop sq
  rm -r /var/lib/sq
  cd "$(mktemp -d)"
  recipe "3. Create certificates and secrets" production
  recipe "4. Write the settings" production
  # The machine has 2 GiB.
  sed -i -E 's/, "broker-[23][^"]*"//g; s/4GiB/1GiB/' broker-1/sq.toml
  echo '127.0.0.1 broker-1.example.net' >>/etc/hosts
  recipe "5. Start the brokers" production
  recipe "5. Start the brokers" production 2
  export SQ_BOOTSTRAP=broker-1.example.net:9092
  export SQ_CLIENT_TLS_CA=ca.pem SQ_CLIENT_SASL_USERNAME=admin SQ_CLIENT_SASL_PASSWORD_FILE=admin.password
  wait_until_serving
  openssl rand -hex 16 >app.password
  sq-broker user add app --password-file app.password
  sq-broker topic create orders
  local as_app=(--sasl-username app --sasl-password-file app.password)
  [[ $(echo denied | sq-broker produce orders "${as_app[@]}" 2>&1) == *[Aa]uthoriz* ]]
  sq-broker acl add --allow-principal User:app --producer --topic orders
  echo allowed | sq-broker produce orders "${as_app[@]}"
  [[ $(sq-broker consume orders) == allowed ]]
)

test_installed_by_hand() {
  local before
  dpkg --purge sq-broker
  userdel sq
  rm -r /etc/sq /var/lib/sq /etc/systemd/system/sq.service.d
  recipe Archive
  (cd sq-*-linux-amd64/ && recipe systemd)
  wait_until_serving /usr/local/bin/sq
  echo by-hand | /usr/local/bin/sq produce demo
  before=$(pid)
  [[ $(dpkg --install sq-broker_*.deb) == *"does not run this package's binary"* ]]
  dpkg --purge sq-broker
  [[ $(pid) == "$before" && $(systemctl is-enabled sq) == enabled && -s /etc/sq/sq.toml ]]
  runs /usr/local/bin/sq

  dpkg --install sq-broker_*.deb
  recipe "Switching to the package"
  runs /usr/bin/sq-broker
  has_records by-hand
}

for test in test_{install,sequoia_second,completion,change_of_version,remove_and_purge,lost_settings} \
  test_{reinstall_beside_sequoia,secured,installed_by_hand}; do
  $test
  echo "ok: $test"
  passed=$((passed + 1))
done
[[ $(journalctl -u sq) != *panicked* ]]
trap - EXIT
echo "$passed passed, 0 failed"
