//! The admin page, which is served as one document. Its script polls the node's JSON endpoints, and
//! updates the elements of `index.html`.

const MARKUP: &str = include_str!("index.html");
const STYLE: &str = include_str!("style.css");

/// The files share one scope. `main.js` starts the page, so it comes last.
const SCRIPT: &str = concat!(
    "'use strict'\n",
    include_str!("dom.js"),
    include_str!("text.js"),
    include_str!("format.js"),
    include_str!("api.js"),
    include_str!("table.js"),
    include_str!("cells.js"),
    include_str!("samples.js"),
    include_str!("tiles.js"),
    include_str!("banners.js"),
    include_str!("header.js"),
    include_str!("top-keys.js"),
    include_str!("cluster.js"),
    include_str!("users.js"),
    include_str!("search.js"),
    include_str!("key.js"),
    include_str!("incidents.js"),
    include_str!("views.js"),
    include_str!("main.js"),
);

/// Returns the document. `nonce` allows its style and script under the Content Security Policy.
pub(super) fn render(nonce: &str) -> String {
    MARKUP
        .replace("{{nonce}}", nonce)
        .replace("/* style.css */", STYLE)
        .replace("/* script */", SCRIPT)
}
