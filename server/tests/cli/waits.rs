//! How a failed acquire is explained.

use crate::support::Server;

#[test]
fn failed_acquire_names_holder() {
    let server = Server::start();
    server.run(&["--name", "worker-7", "acquire", "k"]);
    for (option, expected) in [
        (
            "-n",
            r#"lock "k" is already held by "worker-7" at 127.0.0.1:"#,
        ),
        (
            "--wait=0.1",
            r#"lock "k" at position 1, held by "worker-7" at 127.0.0.1:"#,
        ),
    ] {
        let outcome = server.run(&["run", option, "k", "--", "true"]);
        assert_eq!(outcome.code, 75);
        assert!(outcome.err.contains(expected), "{}", outcome.err);
    }
}
