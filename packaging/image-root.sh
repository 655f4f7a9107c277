#!/bin/sh
# Builds the root file system of the container image.
#
#   packaging/image-root.sh BINARY DIR
#
# Used by the Dockerfile and by tests/packaging/deployment.
set -eu

binary=$1
root=$2
user=10001

install -D -m 755 "$binary" "$root/usr/bin/fairlock"
# The image has no ld.so.cache, so a library from a directory such as /opt/gcc/lib must move to one
# that the loader always searches, as libc's is. The copies dereference symlinks.
libraries=$(ldd "$binary")
directory=$(echo "$libraries" | sed -n 's|.*=> \(/.*\)/libc\.so[^ ]* (0x.*|\1|p')
echo "$libraries" | sed -n 's|.*=> \(/[^ ]*\) (0x.*|\1|p' | while read -r library; do
    install -D -m 755 -t "$root$directory" "$library"
done
echo "$libraries" | sed -n 's|^[[:space:]]*\(/[^ ]*\) .*|\1|p' | while read -r loader; do
    install -D -m 755 "$loader" "$root$loader"
done
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"

echo "fairlock:x:$user:$user:fairlock:/data:/sbin/nologin" >"$root/etc/passwd"
echo "fairlock:x:$user:" >"$root/etc/group"
# Consult /etc/hosts before DNS.
echo "hosts: files dns" >"$root/etc/nsswitch.conf"

licences=$(cd "$(dirname "$0")/.." && pwd)
install -D -m 644 -t "$root/usr/share/doc/fairlock" "$licences/LICENSE-APACHE" "$licences/LICENSE-MIT"

install -d -m 700 -o "$user" -g "$user" "$root/data"
