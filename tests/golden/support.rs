//! Compares encodings with the stored data of each format version, for the `golden` tests of
//! `fairlock-engine` and `fairlock-raft`. See `docs/formats.md`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the golden data is in files"
)]

use fairlock_engine::version::FORMATS;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const MAX_ONE_BYTE_VARINT: u8 = 0x7F;

/// The contents of files, by relative path.
pub(crate) type Tree = BTreeMap<String, Vec<u8>>;

fn path(version: u32, name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    root.join(format!("v{version}")).join(name)
}

/// With `UPDATE=1`, returns where to create `name`. Existing data is never replaced.
fn path_to_create(name: &str) -> Option<PathBuf> {
    let path = path(FORMATS.highest, name);
    (std::env::var_os("UPDATE").is_some() && !path.exists()).then_some(path)
}

fn write(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap()
}

/// Adds the files below `directory` to `tree`, with `prefix` before their names.
fn read_tree(directory: &Path, prefix: &str, tree: &mut Tree) {
    let entries = fs::read_dir(directory).unwrap_or_else(|error| panic!("{directory:?}: {error}"));
    for entry in entries.map(Result::unwrap) {
        let name = format!("{prefix}{}", entry.file_name().to_str().unwrap());
        if entry.path().is_dir() {
            read_tree(&entry.path(), &format!("{name}/"), tree);
        } else {
            tree.insert(name, fs::read(entry.path()).unwrap());
        }
    }
}

/// Returns the directory `name` of every supported version. With `UPDATE=1`, `create` builds the
/// current one if it is missing.
pub(crate) fn directories(name: &str, create: impl FnOnce() -> Tree) -> Vec<Tree> {
    if let Some(directory) = path_to_create(name) {
        for (file, bytes) in create() {
            write(&directory.join(file), &bytes);
        }
    }

    let read = |version| {
        let mut tree = Tree::new();
        read_tree(&path(version, name), "", &mut tree);
        tree
    };
    (FORMATS.lowest..=FORMATS.highest).map(read).collect()
}

/// Returns the number of variants of an enum.
pub(crate) fn variant_count<T: DeserializeOwned>() -> usize {
    // Postcard starts an enum with the variant's index, as a varint. Given only that byte, a known
    // variant either decodes or lacks its fields, and serde rejects an unknown one.
    let is_unknown = |index: &u8| {
        let error = postcard::from_bytes::<T>(&[*index]).err();
        matches!(error, Some(postcard::DeserializerError::Custom(_)))
    };
    let first_unknown = (0..=MAX_ONE_BYTE_VARINT).find(is_unknown);
    first_unknown.expect("an enum").into()
}

/// Encoded values, one per line. Their fields should differ, so that a change of order shows.
#[derive(Default)]
pub(crate) struct Samples {
    lines: Vec<String>,
}

impl Samples {
    pub(crate) fn add_bytes(&mut self, label: &str, bytes: &[u8]) {
        self.lines.push(format!("{label} {}", bytes.escape_ascii()));
    }

    /// Adds a value, which must survive a round trip.
    pub(crate) fn add<T: Serialize + DeserializeOwned>(&mut self, label: &str, value: T) {
        let bytes = encode(&value);
        let decoded: T = postcard::from_bytes(&bytes).expect(label);
        assert_eq!(encode(&decoded), bytes, "{label}");
        self.add_bytes(label, &bytes);
    }

    /// Adds values of an enum, which must include every variant.
    pub(crate) fn add_enum<T: Serialize + DeserializeOwned>(
        &mut self,
        label: &str,
        values: impl IntoIterator<Item = T>,
    ) {
        let mut variants = BTreeSet::new();
        for value in values {
            let variant_index = encode(&value)[0];
            variants.insert(variant_index);
            self.add(label, value);
        }

        let all = variant_count::<T>();
        assert_eq!(variants.len(), all, "a variant of {label} has no sample");
    }

    /// Removes the last `count` bytes, which must be zero, from the lines that start with `prefix`.
    /// They encode the fields that a message has gained since its sample was stored.
    #[allow(dead_code, reason = "only some crates have such messages")]
    pub(crate) fn strip_added_fields(&mut self, prefix: &str, count: usize) {
        let zeros = r"\x00".repeat(count);
        for line in self
            .lines
            .iter_mut()
            .filter(|line| line.starts_with(prefix))
        {
            *line = line.strip_suffix(&zeros).expect(prefix).to_owned();
        }
    }

    /// Checks that every stored sample is still encoded in the same way, and that the current
    /// version has all of them.
    pub(crate) fn check(self, name: &str) {
        self.check_with_additions(name, &[]);
    }

    /// Like [`Self::check`], for samples that are also in the files `additions`. Those have the
    /// variants that were appended to a version after its file `name` was written.
    pub(crate) fn check_with_additions(self, name: &str, additions: &[&str]) {
        if let Some(path) = path_to_create(name) {
            write(&path, (self.lines.join("\n") + "\n").as_bytes());
        }

        for version in FORMATS.lowest..=FORMATS.highest {
            let read = |name: &&str| {
                let path = path(version, name);
                fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
            };
            let text: String = [name].iter().chain(additions).map(read).collect();
            for line in text.lines() {
                let is_kept = self.lines.iter().any(|sample| sample == line);
                assert!(is_kept, "format version {version} has changed: {line}");
            }

            if version == FORMATS.highest {
                for sample in &self.lines {
                    let is_stored = text.lines().any(|line| line == sample);
                    assert!(is_stored, "this needs a new format version: {sample}");
                }
            }
        }
    }
}
