#!/bin/sh
# Builds and installs the header, the shared and static libraries, the guides, and the pkg-config,
# CMake and valgrind files. On Windows, run it in Git Bash with the MSVC toolchain.
#
# PREFIX            installation prefix (default: /usr/local)
# LIBDIR            library directory (default: $PREFIX/lib)
# INCLUDEDIR        header directory (default: $PREFIX/include)
# DESTDIR           staging directory for packagers
# RELOCATABLE=yes   make fairlock.pc relative to its own location (needs the default LIBDIR)
# FAIRLOCK_PROFILE  Cargo profile: release (default) or dev
# BUILD=no          install an existing build
# BUILD_DIR         Cargo's output directory (default: that of the profile)
# SYSTEM            system of that build: Linux, Darwin or Windows (default: this one)
set -eu

here=$(cd "$(dirname "$0")" && pwd)
prefix=${PREFIX:-/usr/local}
libdir=${LIBDIR:-$prefix/lib}
includedir=${INCLUDEDIR:-$prefix/include}
destdir=${DESTDIR:-}
profile=${FAIRLOCK_PROFILE:-release}

if [ "${BUILD:-yes}" = yes ]; then
    # Rust cannot build a shared library against a static C runtime.
    case $(rustc --print host-tuple) in
    *-musl) export RUSTFLAGS="${RUSTFLAGS:-} -Ctarget-feature=-crt-static" ;;
    esac
    cargo build --locked --manifest-path "$here/Cargo.toml" --profile "$profile"
fi
[ "$profile" != dev ] || profile=debug
build_dir=${BUILD_DIR:-${CARGO_TARGET_DIR:-$here/../../target}/$profile}

version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml")
major=${version%%.*}

lib=$destdir$libdir
install -d "$lib/pkgconfig" "$lib/cmake/fairlock" "$destdir$includedir"
install -m 644 "$here/include/fairlock.h" "$destdir$includedir/fairlock.h"
case ${SYSTEM:-$(uname -s)} in
Darwin)
    shared=libfairlock.$major.dylib static=libfairlock.a
    system_libs="-Wl,-framework,Security -Wl,-framework,CoreFoundation -liconv"
    install -m 644 "$build_dir/libfairlock_c.a" "$lib/$static"
    install -m 755 "$build_dir/libfairlock_c.dylib" "$lib/$shared"
    ln -sf "$shared" "$lib/libfairlock.dylib"
    ;;
Windows | MINGW* | MSYS*)
    # The DLL keeps its name, because the import library refers to it.
    shared=../bin/fairlock_c.dll static=fairlock_static.lib
    system_libs="-ladvapi32 -lbcrypt -lcrypt32 -ldbghelp -lntdll -lsecur32 -luserenv -lws2_32"
    install -d "$lib/../bin"
    install -m 644 "$build_dir/fairlock_c.lib" "$lib/$static"
    install -m 755 "$build_dir/fairlock_c.dll" "$lib/$shared"
    install -m 644 "$build_dir/fairlock_c.dll.lib" "$lib/fairlock.lib"
    ;;
*)
    shared=libfairlock.so.$major static=libfairlock.a
    system_libs="-lutil -lrt -lpthread -lm -ldl -lc"
    install -m 644 "$build_dir/libfairlock_c.a" "$lib/$static"
    install -m 755 "$build_dir/libfairlock_c.so" "$lib/libfairlock.so.$version"
    ln -sf "libfairlock.so.$version" "$lib/$shared"
    ln -sf "$shared" "$lib/libfairlock.so"
    install -d "$destdir$prefix/share/fairlock"
    install -m 644 "$here/fairlock.supp" "$destdir$prefix/share/fairlock/fairlock.supp"
    ;;
esac

# The header refers to these.
(cd "$here/../.." && find docs examples/c -type f) | while read -r file; do
    install -d "$destdir$prefix/share/doc/libfairlock/${file%/*}"
    install -m 644 "$here/../../$file" "$destdir$prefix/share/doc/libfairlock/$file"
done

configure() { # file, directory under LIBDIR, replacement for the prefix
    relocate=
    [ "${RELOCATABLE:-no}" != yes ] || relocate="s|$prefix|$3|g"
    sed -e "s|@PREFIX@|$prefix|" -e "s|@LIBDIR@|$libdir|" -e "s|@INCLUDEDIR@|$includedir|" \
        -e "s|@VERSION@|$version|" -e "s|@SHARED@|$shared|" -e "s|@STATIC@|$static|" \
        -e "s|@SYSTEM_LIBS@|$system_libs|" -e "$relocate" \
        "$here/$1.in" >"$lib/$2/$1"
    chmod 644 "$lib/$2/$1"
}
configure fairlock.pc pkgconfig "\${pcfiledir}/../.."
configure fairlock-config.cmake cmake/fairlock ""
configure fairlock-config-version.cmake cmake/fairlock ""
echo "installed fairlock $version to $destdir$prefix"
