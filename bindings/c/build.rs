//! Records the installed name of the shared library in it. On Linux, it also keeps the library
//! mapped after `dlclose`, because its exit and fork handlers stay registered.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let major = env!("CARGO_PKG_VERSION_MAJOR");
    let argument = match std::env::var("CARGO_CFG_TARGET_OS").as_deref() {
        Ok("linux") => format!("-soname,libfairlock.so.{major},-z,nodelete"),
        Ok("macos") => format!("-install_name,@rpath/libfairlock.{major}.dylib"),
        _ => return,
    };

    println!("cargo::rustc-cdylib-link-arg=-Wl,{argument}");
}
