//! Only makes `syn` a used dependency. See its entry in Cargo.toml.

use syn as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
