#!/bin/sh
# Builds and installs fairlock.h, libfairlock.so, libfairlock.a and fairlock.pc on Linux.
#
# PREFIX            installation prefix (default: /usr/local)
# LIBDIR            library directory (default: $PREFIX/lib)
# INCLUDEDIR        header directory (default: $PREFIX/include)
# DESTDIR           staging directory for packagers
# FAIRLOCK_PROFILE  Cargo profile: release (default) or dev
# BUILD=no          install an existing build
set -eu

here=$(cd "$(dirname "$0")" && pwd)
prefix=${PREFIX:-/usr/local}
libdir=${LIBDIR:-$prefix/lib}
includedir=${INCLUDEDIR:-$prefix/include}
destdir=${DESTDIR:-}
profile=${FAIRLOCK_PROFILE:-release}
target=${CARGO_TARGET_DIR:-$here/../../target}

if [ "${BUILD:-yes}" = yes ]; then
    cargo build --manifest-path "$here/Cargo.toml" --profile "$profile"
fi
build_dir=$target/$profile
[ "$profile" != dev ] || build_dir=$target/debug

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml")
major=${version%%.*}

install -d "$destdir$libdir/pkgconfig" "$destdir$includedir"
install -m 644 "$here/include/fairlock.h" "$destdir$includedir/fairlock.h"
install -m 644 "$build_dir/libfairlock_c.a" "$destdir$libdir/libfairlock.a"
install -m 755 "$build_dir/libfairlock_c.so" "$destdir$libdir/libfairlock.so.$version"
ln -sf "libfairlock.so.$version" "$destdir$libdir/libfairlock.so.$major"
ln -sf "libfairlock.so.$major" "$destdir$libdir/libfairlock.so"
sed -e "s|@PREFIX@|$prefix|" -e "s|@LIBDIR@|$libdir|" -e "s|@INCLUDEDIR@|$includedir|" \
    -e "s|@VERSION@|$version|" "$here/fairlock.pc.in" >"$destdir$libdir/pkgconfig/fairlock.pc"
chmod 644 "$destdir$libdir/pkgconfig/fairlock.pc"
echo "installed fairlock $version to $destdir$prefix"
