//! Keeps the library mapped after the JVM unloads it, because its threads and its exit handler can
//! outlive a class loader. macOS never unloads a library that has thread-local variables, and
//! `src/exports.rs` handles Windows.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-cdylib=-Wl,-z,nodelete");
    }
}
