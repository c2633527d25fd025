#!/bin/sh
# Usage: assemble.sh ROOT SQ BUSYBOX LICENSE [SYSTEM QEMU]
# Collects the files of the image from a Debian system. BusyBox runs the health check, and lets an operator follow the
# manual's recovery steps inside the container. With SYSTEM, the files come from that directory, whose programs QEMU runs.
set -eu
umask 022
root=$1 sq=$2 busybox=$3 license=$4 system=${5-} qemu=${6-}
here=$(dirname "$0")

install -D -m 755 "$sq" "$root/usr/local/bin/sq"
install -m 755 "$here/sq-entrypoint" "$here/sq-health" "$here/sq-advertise" "$root/usr/local/bin"
install -D -m 755 "$busybox" "$root/bin/busybox"
applets=$(${qemu:+"$qemu" -L "$system"} "$busybox" --list)
for applet in $applets; do
  [ "$applet" = busybox ] || ln -s busybox "$root/bin/$applet"
done

# Since version 2.34, glibc resolves names from /etc/hosts and DNS without any further library.
if [ -n "$qemu" ]; then
  libraries=$(for program in "$sq" "$busybox"; do "$qemu" -L "$system" -E LD_TRACE_LOADED_OBJECTS=1 "$program"; done)
else
  libraries=$(ldd "$sq" "$busybox")
fi
for library in $(echo "$libraries" | sed -n 's|^.*[[:space:]]\(/[^ ]*\) (0x.*|\1|p' | sort -u); do
  # The image has no ld.so.cache, so its loader searches only the default directories.
  case $library in
    /lib* | /usr/lib*) place=$library ;;
    *) place=/usr/lib/${library##*/} ;;
  esac
  install -D -m 755 "$system$library" "$root$place"
done

install -D -m 644 "$system/etc/ssl/certs/ca-certificates.crt" "$root/etc/ssl/certs/ca-certificates.crt"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
printf '%s\n' root:x:0:0::/:/bin/sh sq:x:10001:10001::/var/lib/sq:/bin/sh >"$root/etc/passwd"
printf '%s\n' root:x:0: sq:x:10001: >"$root/etc/group"
install -d -m 1777 "$root/tmp"

install -D -m 644 "$license" "$root/usr/share/doc/sq/LICENSE"
for package in busybox ca-certificates libc6 libgcc-s1; do
  notice=/usr/share/doc/$package/copyright
  [ ! -f "$system$notice" ] || install -D -m 644 "$system$notice" "$root$notice"
done
