# shellcheck shell=bash
# Installs what .ci/release needs, with the functions of install.sh. It registers no emulator and adds no architecture to dpkg.

# debian_unpack DIRECTORY ARCH PACKAGE...: unpacks packages of any architecture, and lists them in packages.txt.
debian_unpack() (
  mkdir -p "$1/apt/lists/partial"
  cd "$1/apt" || return
  local package apt=(apt-get -qq -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD" -o Dir::State::status=/dev/null
    -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o APT::Sandbox::User=root)
  retry "${apt[@]}" update
  retry "${apt[@]}" download "${@:3}"
  for package in *.deb; do
    dpkg --extract "$package" ..
    dpkg-deb --show "$package" >>../packages.txt
  done
  rm -r "$PWD"
)

# The compilers link to the oldest supported glibc, which the tests also run on.
install_release_compilers() {
  conda_install "$1" gcc_impl_linux-64=14 sysroot_linux-64=2.28 gcc_impl_linux-aarch64=14 sysroot_linux-aarch64=2.28
  # They would make each binary look for libraries in this directory.
  rm -f "$1"/lib/gcc/*/*/specs
}

install_release_tools() {
  conda_install "$1" kubernetes-helm=4.2.0
  debian_unpack "$1" amd64 qemu-user-static
}

install_release_linters() {
  conda_install "$1" actionlint=1.7.12 shellcheck=0.11.0
}

# A Debian system without Rust, and a kernel that boots it without an initrd. Sequoia's sq is downloaded but not installed.
install_release_machine() {
  mkdir -p "$1"
  mmdebstrap --quiet --variant=apt --include=systemd-sysv,kcat,needrestart,openssl,libbz2-1.0,libssl3 bookworm "$1/root"
  debian_unpack "$1" amd64 "$(apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" { print $2; exit }')"
  (cd "$1/root" && retry apt-get download -qq -o APT::Sandbox::User=root sq && mv sq_*.deb sequoia.deb)
}

release_tools() {
  local command
  for command in buildah kcat mmdebstrap qemu-system-x86_64 mkfs.ext4 ip make; do
    command -v "$command" >/dev/null || apt_install buildah kcat mmdebstrap qemu-system-x86 e2fsprogs iproute2 make
  done
  cached release_tools
  cached release_compilers
}
