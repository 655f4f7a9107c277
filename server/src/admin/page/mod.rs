//! The admin page, which is served as one document. Its JavaScript modules poll the node's JSON
//! endpoints, and update the elements of `index.html`.

use base64ct::{Base64, Encoding};
use serde_json::json;
use std::collections::BTreeMap;

const MARKUP: &str = include_str!("index.html");
const STYLE: &str = include_str!("style.css");

/// Pairs each file name with the file's contents.
macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!($name))),*]
    };
}

/// `main.js` starts the page, and imports the others.
const MODULES: &[(&str, &str)] = embed![
    "active-link.js",
    "api.js",
    "banners.js",
    "cells.js",
    "cluster.js",
    "dom.js",
    "format.js",
    "header.js",
    "incidents.js",
    "indicator.js",
    "key.js",
    "main.js",
    "pager.js",
    "samples.js",
    "search.js",
    "shell.js",
    "state.js",
    "table.js",
    "text.js",
    "tiles.js",
    "top-keys.js",
    "users.js",
    "views.js",
];

/// Returns the document. `nonce` allows its style and scripts under the Content Security Policy.
pub(super) fn render(nonce: &str) -> String {
    MARKUP
        .replace("{{nonce}}", nonce)
        .replace("/* style.css */", STYLE)
        .replace("{{imports}}", &import_map())
}

/// Returns an import map that has each module as a `data:` URL, under the name `page/FILE`.
///
/// Separate requests would take several round trips, and if one failed, the page could neither
/// report that nor retry it.
fn import_map() -> String {
    let mut imports = BTreeMap::new();
    for (file, source) in MODULES {
        let name = format!("page/{file}");
        // The comment names the module in stack traces and in the debugger.
        let named_source = format!("{source}//# sourceURL={name}\n");
        let encoded = Base64::encode_string(named_source.as_bytes());
        imports.insert(name, format!("data:text/javascript;base64,{encoded}"));
    }
    json!({ "imports": imports }).to_string()
}
