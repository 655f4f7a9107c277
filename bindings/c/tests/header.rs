//! Checks the committed header. Run with `UPDATE=1` to regenerate it.

use std::path::Path;
use std::{env, fs};

#[test]
fn header_is_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut generated = Vec::new();
    cbindgen::Builder::new()
        .with_config(cbindgen::Config::from_file(root.join("cbindgen.toml")).unwrap())
        .with_src(root.join("src/lib.rs"))
        .generate()
        .unwrap()
        .write(&mut generated);
    let generated = String::from_utf8(generated)
        .unwrap()
        .replace("@VERSION@", env!("CARGO_PKG_VERSION"));

    let path = root.join("include/fairlock.h");
    if env::var_os("UPDATE").is_some() {
        fs::write(&path, &generated).unwrap();
    }
    assert!(
        generated == fs::read_to_string(&path).unwrap(),
        "fairlock.h is out of date; run UPDATE=1 cargo test -p fairlock-c --test header"
    );
}
