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
# Copy each library to the path that the loader uses, dereferencing symlinks.
ldd "$binary" | sed -n 's/.*[[:space:]]\(\/[^ ]*\) (0x.*/\1/p' | while read -r library; do
    install -D -m 755 "$library" "$root$library"
done
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"

echo "fairlock:x:$user:$user:fairlock:/data:/sbin/nologin" >"$root/etc/passwd"
echo "fairlock:x:$user:" >"$root/etc/group"
# Consult /etc/hosts before DNS.
echo "hosts: files dns" >"$root/etc/nsswitch.conf"

licences=$(cd "$(dirname "$0")/.." && pwd)
install -D -m 644 -t "$root/usr/share/doc/fairlock" "$licences/LICENSE-APACHE" "$licences/LICENSE-MIT"

install -d -m 700 -o "$user" -g "$user" "$root/data"
