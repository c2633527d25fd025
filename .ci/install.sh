# Installs what the checks need, in a cache that checkouts share. target/NAME links to each of its directories.

readonly CACHE=$(realpath -m "${SQ_CI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/sq-ci}")

# Gives this run the cache, and makes Cargo keep its intermediate files there.
open_cache() {
  local name
  mkdir -p "$CACHE" target
  exec 9>"$CACHE/lock"
  flock --nonblock 9 || { echo "waiting for another run that uses $CACHE" && flock 9; }
  for name in clients releases; do
    mkdir -p "$CACHE/$name"
    [[ -d target/$name && ! -L target/$name ]] || ln -sfn "$CACHE/$name" "target/$name"
  done
  # The data of failed tests.
  rm -rf "$CACHE"/clients/{run,kill}-*
  export CARGO_BUILD_BUILD_DIR=$CACHE/cargo SQ_CI_HAS_CACHE=1
  if ! rustc -vV | cmp -s - "$CACHE/rustc"; then
    rm -rf "$CACHE/cargo"
    rustc -vV >"$CACHE/rustc"
  fi
  # Cargo trusts file times, so it would take another checkout's build of sq for this one's.
  [[ -s target/checkout-id ]] || echo "$(date +%s%N) $$" >target/checkout-id
  if [[ $(cat "$CACHE/checkout" 2>/dev/null) != "$PWD $(<target/checkout-id)" ]]; then
    rm -rf "$CACHE"/cargo/{*,*/*}/build/sq-*
    echo "$PWD $(<target/checkout-id)" >"$CACHE/checkout"
  fi
}

# cached NAME FILE...: runs install_NAME on an empty directory, unless neither that function nor the files have changed.
cached() {
  local name=$1 dir=$CACHE/$1 key
  key=$({ declare -f "install_$name" && python3 -VV && cat /dev/null "${@:2}"; } | sha256sum)
  if [[ $(cat "$dir/key" 2>/dev/null) != "$key" ]]; then
    rm -rf "$dir"
    "install_$name" "$dir"
    echo "$key" >"$dir/key"
  fi
  [[ -L target/$name ]] || rm -rf "target/$name"
  ln -sfn "$dir" "target/$name"
}

# Downloads sometimes fail.
retry() {
  local try
  for try in 1 2 3; do
    "$@" && return 0
    echo "try $try of 3 failed: $*"
    sleep $((try * 5))
  done
  return 1
}

apt_install() {
  retry apt-get update -qq
  DEBIAN_FRONTEND=noninteractive retry apt-get install -qq --no-install-recommends "$@" >/dev/null
}

# apt_unpack DIRECTORY PACKAGE: for a package whose installation would start a service or change the boot image.
apt_unpack() (
  cd "$1"
  retry apt-get update -qq
  retry apt-get download -qq "$2"
  dpkg --extract "$2"_*.deb .
)

# pip_install DIRECTORY ARGUMENT...
pip_install() {
  [[ -x $1/bin/pip ]] || python3 -m venv "$1"
  retry "$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

# conda_install DIRECTORY PACKAGE
conda_install() {
  if ! command -v micromamba >/dev/null; then
    echo "$2 is installed with micromamba, which is not on PATH; install micromamba"
    return 1
  fi
  retry micromamba create -q -y -p "$1" --override-channels -c conda-forge "${@:2}"
}

# What Cargo needs.
crates() {
  # librdkafka links to OpenSSL, and the security tests make certificates with it.
  { pkg-config --exists openssl && command -v openssl >/dev/null; } || apt_install libssl-dev openssl pkg-config
  retry cargo fetch --quiet --locked
}

# cargo-deny comes as a wheel because compiling it takes minutes.
install_tools() {
  pip_install "$1" --require-hashes --requirement .ci/tools.txt
  pip_install "$1" ruff==0.17.8 mypy==2.5.0
  retry npm install --silent --no-audit --no-fund --prefix "$1" eslint@10.17.0 @eslint/js@10.0.1
}

tools() {
  cached tools .ci/tools.txt
}

# clients [--full]: also compiles the Java programs, and fails on any lint.
clients() {
  python3 "$CLIENTS/install.py" --skip rust_client
  retry "$PYTHON" "$CLIENTS/process_tests.py" --install "$@"
}

install_monitoring() {
  pip_install "$1" --constraint "$CLIENTS/requirements.txt" confluent-kafka playwright==1.66.1
  apt_unpack "$1" prometheus
}

monitoring_tools() {
  command -v chromium >/dev/null || apt_install chromium
  cached monitoring "$CLIENTS/requirements.txt"
}

install_s3() {
  conda_install "$1" minio-server=2025.01.20.14.49.07
}

s3_server() {
  cached s3
}

install_azurite() {
  retry npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$1" azurite@3.38.0
}

azure_server() {
  cached azurite
}

install_containers() {
  conda_install "$1" docker-compose=5.5.1
  apt_unpack "$1" busybox
}

container_tools() {
  command -v ip >/dev/null || apt_install iproute2
  cached containers
}

install_deploy() {
  pip_install "$1" --requirement sq/deploy/tests/requirements.txt
}

install_helm() {
  conda_install "$1" kubernetes-helm=4.2.0
}

install_kubernetes() {
  conda_install "$1" kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16
}

deploy_tools() {
  container_tools
  cached deploy sq/deploy/tests/requirements.txt
  cached helm
  cached kubernetes
}

# build_release COMMIT: builds target/releases/sq-COMMIT, with the dependencies that `cargo test` compiled.
build_release() {
  local commit=$1 source=target/released binary=target/releases/sq-$1
  [[ -x $binary ]] && return
  if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "the upgrade test needs commit $commit, which this checkout lacks; run git fetch --unshallow"
    return 1
  fi
  rm -rf "$source"
  mkdir -p "$source"
  git archive "$commit" | tar -xm -C "$source"
  # The trees share a build directory; another version and binary name keep their artifacts apart.
  sed -i -E '/^(version|sq-)/s/("=?0)\.1\./\1.0./' "$source/Cargo.toml"
  sed -i '/^name = "sq-/{n;s/"0\.1\./"0.0./}' "$source/Cargo.lock"
  sed -i "s/^name = \"sq\"/name = \"sq-$commit\"/" "$source/crates/sq-broker/Cargo.toml"
  # Selecting an example gives the dependencies the features that they have in tests.
  mkdir -p "$source/crates/sq-broker/examples"
  printf '//! Empty.\nfn main() {}\n' >"$source/crates/sq-broker/examples/empty.rs"
  retry cargo fetch --quiet --locked --manifest-path "$source/Cargo.toml"
  cargo build --quiet --locked --manifest-path "$source/Cargo.toml" --target-dir target --bin "sq-$commit" --example empty \
    --config profile.dev.package.tikv-jemalloc-sys.opt-level=1
  cp "target/debug/sq-$commit" "$binary.new"
  mv "$binary.new" "$binary"
}
