//! The admin page: a document with its style, and the JavaScript modules that it loads. They poll
//! the node's JSON endpoints, and update the elements of `index.html`.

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
    "state.js",
    "table.js",
    "text.js",
    "tiles.js",
    "top-keys.js",
    "users.js",
    "views.js",
];

/// Returns the document. `nonce` allows its style and modules under the Content Security Policy.
pub(super) fn render(nonce: &str) -> String {
    MARKUP
        .replace("{{nonce}}", nonce)
        .replace("/* style.css */", STYLE)
}

/// Returns the source of the module with this file name.
pub(super) fn module(name: &str) -> Option<&'static str> {
    let (_, source) = MODULES.iter().find(|(known, _)| *known == name)?;
    Some(source)
}
