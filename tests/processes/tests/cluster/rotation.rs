//! Rotation of every credential under load, as in `docs/runbooks/rotate.md`.

use crate::Mode;
use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::history::check;
use fairlock_processes::load::Load;
use fairlock_test_support::certificates::{Authority, CertOptions};
use fairlock_test_support::{
    Cluster, Process, RawClient, TempDir, eventually, fairlock, free_address, outcome,
};
use rustix::process::Signal;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

const NODES: usize = 3;
/// The holder's lease, which the test outlasts.
const LEASE: Duration = Duration::from_secs(8);

/// The grants to wait for after each change, so that the change hits busy clients.
const GRANTS_PER_CHANGE: usize = 20;
/// Each of the three steps waits after at least five changes: two handoffs, a stop and two updates.
const MIN_GRANTS: usize = 3 * 5 * GRANTS_PER_CHANGE;

/// Part of every secret and password, so that one search finds any of them in a log.
const SECRET_MARKER: &str = "needle";

/// The two generations of credentials.
const OLD: usize = 0;
const NEW: usize = 1;

/// The generations of credentials that a host accepts at each step. It presents the first.
const STEPS: [&[usize]; 4] = [&[OLD], &[OLD, NEW], &[NEW, OLD], &[NEW]];
/// The index of the last step in which the hosts present their old credentials.
const LAST_STEP_PRESENTING_OLD: usize = 1;

/// The options of a node, and the names of their files.
const NODE_FILES: [(&str, &str); 8] = [
    ("secret-file", "shared"),
    ("cluster-secret-file", "peers"),
    ("admin-secret-file", "admin"),
    ("users-file", "users"),
    ("tls-cert", "cert"),
    ("tls-key", "key"),
    ("tls-ca", "ca"),
    ("tls-client-ca", "ca"),
];

/// The number of `NODE_FILES` that have their own load time in the metrics. `tls_cert` includes
/// `tls_key` and `tls_client_ca`.
const LOADED_SERIES: usize = 6;

/// The two clients of the load, the holder and the job.
const CLIENTS: f64 = 4.0;

in_both_modes!(rotation_handoffs_and_restarts_do_not_affect_clients);

/// A cluster with mutual TLS. Each host has a symbolic link to the files of its current step.
struct Deployment {
    cluster: Cluster,
    admin: [SocketAddr; NODES],
    dir: TempDir,
}

impl Deployment {
    fn start(mode: Mode) -> Self {
        let mut this = Self {
            cluster: Cluster::stopped(NODES, &[mode.argument()]),
            admin: [(); NODES].map(|()| free_address()),
            dir: TempDir::new("rotation"),
        };

        this.write_steps();
        this.install("client", 0);
        for node in 0..NODES {
            this.install(&format!("node{node}"), 0);
            this.start_node(node);
        }
        this.until_ready();
        this
    }

    /// Writes a directory with the credentials of each of the `STEPS`.
    fn write_steps(&self) {
        let authorities = ["old", "new"].map(Authority::new);
        let certificates = [OLD, NEW].map(|generation| {
            authorities[generation].write(&self.dir.join("ca"));
            fs::read_to_string(self.dir.join("ca")).expect("read file")
        });
        let hashes = [OLD, NEW].map(|generation| hash(&password(generation)));

        for (step, generations) in STEPS.into_iter().enumerate() {
            let dir = self.dir.join(&format!("step{step}"));
            fs::create_dir(&dir).expect("create directory");

            // Concatenates one part for each generation that the step accepts.
            let join = |part: &dyn Fn(usize) -> String| -> String {
                generations.iter().copied().map(part).collect()
            };
            let write = |name, text| fs::write(dir.join(name), text).expect("write file");

            for name in ["shared", "peers", "admin"] {
                write(name, join(&|n| secret(name, n) + "\n"));
            }
            // Secrets of less than 16 bytes must be separated by a blank line.
            write("login", join(&|n| format!("app:{}\n\n", password(n))));
            write("ca", join(&|n| certificates[n].clone()));

            let hashes = join(&|n| format!("{},", hashes[n]));
            let user = "[[user]]\nname = 'app'\nkey_prefixes = ['']";
            write("users", format!("{user}\nsecret_hash = [{hashes}]"));

            let cert = dir.join("cert");
            let key = dir.join("key");
            authorities[generations[0]].issue(CertOptions::default(), &cert, &key);
        }
    }

    /// Replaces all files of a host at once, as Kubernetes updates a volume.
    fn install(&self, host: &str, step: usize) {
        symlink(format!("step{step}"), self.dir.join("next")).expect("create link");
        fs::rename(self.dir.join("next"), self.dir.join(host)).expect("replace link");
    }

    fn start_node(&mut self, node: usize) {
        let mut command = self.cluster.command(node);
        command.arg(format!("--admin={}", self.admin[node]));
        for (option, name) in NODE_FILES {
            let path = self.dir.file(&format!("node{node}/{name}"));
            command.arg(format!("--{option}={path}"));
        }
        self.cluster.start_node_with(node, command);
    }

    /// Moves a node to `step`, and waits until it reports that it has loaded all files.
    fn update_node(&self, node: usize, step: usize) {
        let since = SystemTime::UNIX_EPOCH.elapsed().expect("a valid clock");
        self.install(&format!("node{node}"), step);
        self.cluster.node(node).signal(Signal::HUP);
        eventually("the reload", || {
            let times = self.metric(node, "fairlock_file_loaded_timestamp_seconds");
            times.len() == LOADED_SERIES && times.iter().all(|time| *time >= since.as_secs_f64())
        });
    }

    /// Requests a node's metrics, and returns the whole HTTP response.
    fn scrape(&self, node: usize, secret: &str) -> String {
        let mut socket = TcpStream::connect(self.admin[node]).expect("connect");
        let request = format!("GET /metrics HTTP/1.0\r\nAuthorization: Bearer {secret}\r\n\r\n");
        socket.write_all(request.as_bytes()).expect("send request");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("read response");
        response
    }

    /// Returns the values of the series that start with `prefix`. The scraper uses the clients'
    /// step, so it changes its secret when they do.
    fn metric(&self, node: usize, prefix: &str) -> Vec<f64> {
        let secrets = fs::read_to_string(self.dir.join("client/admin")).expect("read file");
        let response = self.scrape(node, secrets.lines().next().expect("a secret"));
        assert!(response.contains(" 200 OK"), "{response}");

        let samples = response.lines().filter(|line| line.starts_with(prefix));
        let value = |line: &str| line.rsplit(' ').next()?.parse().ok();
        samples.filter_map(value).collect()
    }

    fn until_ready(&self) {
        eventually("all nodes to be active or synced", || {
            (0..NODES).all(|node| self.metric(node, "fairlock_ready") == [1.0])
        });
    }

    /// Returns a client that authenticates with the file `secret_file` of the clients' step.
    fn client(&self, mode: Mode, secret_file: &str) -> Client {
        let file = |name| self.dir.join("client").join(name);
        let builder = Client::builder()
            .servers(self.cluster.servers())
            .retry_for(mode.retry_for())
            .secret_file(file(secret_file))
            .ca_file(file("ca"))
            .cert_file(file("cert"))
            .key_file(file("key"));
        builder.build().expect("valid options")
    }

    /// Returns a `fairlock` command that uses the files of the clients' step.
    fn command(&self, arguments: &[&str]) -> Command {
        let file = |name| self.dir.join("client").join(name);
        let mut command = fairlock(arguments);
        command
            .env("FAIRLOCK_SERVERS", self.cluster.list())
            .env("FAIRLOCK_SECRET_FILE", file("shared"))
            .env("FAIRLOCK_CA_FILE", file("ca"))
            .env("FAIRLOCK_CERT_FILE", file("cert"))
            .env("FAIRLOCK_KEY_FILE", file("key"));
        command
    }

    fn hand_off(&self, target: usize) {
        self.until_ready();
        let address = self.cluster.address(target).to_string();
        let outcome = outcome(self.command(&["handoff", &address]));
        assert_eq!(outcome.code, 0, "{outcome:?}");
        assert_eq!(self.metric(target, "fairlock_role{role=\"active\"}"), [1.0]);
    }

    /// Moves every host to `step`. The node `first` goes ahead, and hands off and restarts while it
    /// differs from its peers, which tests the handshakes in both directions.
    fn rotate(&mut self, step: usize, first: usize, load: &Load) {
        let wait_for_grants = || load.recorder().wait_for_grants(GRANTS_PER_CHANGE);

        self.update_node(first, step);
        for target in [first, (first + 1) % NODES] {
            self.hand_off(target);
            wait_for_grants();
        }

        self.cluster.stop(first);
        wait_for_grants();
        self.start_node(first);
        self.until_ready();

        // Make the clients connect to node 0 with their old secrets, which the last step revokes.
        if step == LAST_STEP_PRESENTING_OLD {
            self.hand_off(0);
            wait_for_grants();
            // The grants say nothing about the holder and the job, which are mostly idle.
            eventually("all clients to reconnect", || {
                self.metric(0, "fairlock_connections_open")[0] >= CLIENTS
            });
        }

        for node in (0..NODES).filter(|node| *node != first) {
            self.update_node(node, step);
            wait_for_grants();
        }
        self.install("client", step);
    }

    /// Asserts that each old credential fails, even if all the others are current.
    fn assert_old_credentials_fail(&self) {
        let old = self.dir.join("step0");
        let assert_fails = |files: &[(&str, &str)], expected: &str| {
            let mut command = self.command(&["inspect", "k"]);
            for (variable, file) in files {
                command.env(variable, old.join(file));
            }
            let outcome = outcome(command);
            assert!(outcome.err.contains(expected), "{outcome:?}");
        };

        for file in ["shared", "login"] {
            assert_fails(&[("FAIRLOCK_SECRET_FILE", file)], "wrong or missing secret");
        }
        assert_fails(&[("FAIRLOCK_CA_FILE", "ca")], "invalid server certificate");
        let identity = [("FAIRLOCK_CERT_FILE", "cert"), ("FAIRLOCK_KEY_FILE", "key")];
        assert_fails(&identity, "rejected the client certificate");

        assert!(self.scrape(0, &secret("admin", OLD)).contains(" 401 "));
    }

    /// Asserts that no log has a secret, or a failure before its last reload. Later failures come
    /// from [`Self::assert_old_credentials_fail`].
    fn assert_logs_are_clean(&self) {
        for node in 0..NODES {
            let log = self.cluster.log(node);
            assert!(!log.contains(SECRET_MARKER), "a secret was logged");

            let (during_rotation, _) = log.rsplit_once("reloaded file").expect("a reload");
            for unwanted in ["reload failed", "rejected", "wrong or missing"] {
                assert!(!during_rotation.contains(unwanted), "{unwanted}");
            }
        }
    }
}

/// Returns one generation's secret for the file `name`.
fn secret(name: &str, generation: usize) -> String {
    format!("{SECRET_MARKER}-{name}-secret-{generation}")
}

/// Returns one generation's password for the user `app`.
fn password(generation: usize) -> String {
    format!("{SECRET_MARKER}-{generation}")
}

/// Returns a quoted password hash.
fn hash(password: &str) -> String {
    let mut command = fairlock(["hash-secret"]);
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);
    process.input(password);
    process.close_input();
    process.line_after("secret_hash = ")
}

fn rotation_handoffs_and_restarts_do_not_affect_clients(mode: Mode) {
    /// The threads of each client of the load. The exact number does not matter.
    const THREADS: usize = 2;

    let mut deployment = Deployment::start(mode);

    // The load starts empty, because its clients need credentials.
    let mut load = mode.load(&[], 0, 0);
    for secret_file in ["shared", "login"] {
        load.add_client(&deployment.client(mode, secret_file), THREADS);
    }

    // A holder and a `fairlock run` job keep their locks throughout.
    let holder = deployment.client(mode, "login");
    let lock = holder.acquire("renewed").lease(LEASE).keep_alive();
    let lock = lock.block().expect("acquire");

    let mut run = deployment.command(&["run", "job", "--", "sh", "-c", "echo started; cat"]);
    run.stdin(Stdio::piped());
    let mut job = Process::start(run);
    assert_eq!(job.line(), "started");
    let started = Instant::now();

    // Each step begins on another node.
    for step in 1..STEPS.len() {
        let first_node = step - 1;
        deployment.rotate(step, first_node, &load);
    }

    // The last step revoked the old secrets while node 0 was active. It closed their connections.
    let revoked = "fairlock_connections_dropped_total{reason=\"credentials_revoked\"}";
    assert!(deployment.metric(0, revoked)[0] >= CLIENTS);

    // Outlast the holder's lease, so that it depends on renewals.
    deployment.until_ready();
    while started.elapsed() < LEASE {
        load.recorder().wait_for_grants(GRANTS_PER_CHANGE);
    }

    // The load saw no anomaly, and the old credentials no longer work.
    check(&load.finish(), &[]).assert_valid(MIN_GRANTS);
    deployment.assert_old_credentials_fail();

    // The holder and the job have kept their locks.
    assert_eq!(lock.release().block(), Ok(true));
    job.close_input();
    let job = job.wait();
    assert_eq!(job.code, 0, "{job:?}");

    deployment.assert_logs_are_clean();
}

/// The node tests cover priority mode, where the node owns the peer connections.
#[test]
fn raft_node_refuses_unsafe_reloads_and_disconnects_a_removed_secret() {
    // The nodes accept both secrets, and present the first. A blank line must separate secrets of
    // less than 16 bytes.
    let dir = TempDir::new("rotation");
    let file = dir.write("secret", "old\n\nleaked");
    let cluster = Mode::Raft.start(NODES, &["--cluster-secret-file", &file]);
    let to = cluster.address(0);
    let from = cluster.address(1);
    let handshake = |peer: &mut RawClient| {
        peer.peer_handshake(
            "leaked",
            &format!("mode=raft node={from} to={to} incarnation=0"),
        )
    };

    // An impostor of node 1 connects with the leaked secret. Only an accepted peer gets a version.
    let mut peer = RawClient::connect(to);
    let reply = handshake(&mut peer);
    assert!(reply.contains(" version="), "{reply}");

    // Dropping the secret that the other nodes present would cut this one off.
    dir.write("secret", "leaked");
    cluster.node(0).signal(Signal::HUP);
    cluster.until_logged(0, "presents to its peers is missing");

    // So would presenting one that they have not seen.
    dir.write("secret", "mistyped\n\nold");
    cluster.node(0).signal(Signal::HUP);
    cluster.until_logged(0, "peers may not accept the new first line");

    // The refused file lacks the leaked secret, but the node still accepts it.
    let reply = handshake(&mut RawClient::connect(to));
    assert!(reply.contains(" version="), "{reply}");

    // Removing the leaked secret rejects new connections, and closes the impostor's.
    dir.write("secret", "old");
    cluster.node(0).signal(Signal::HUP);
    eventually("the revocation", || {
        handshake(&mut RawClient::connect(to)).starts_with("E ? - auth ")
    });

    // The start of a frame, which an open connection would acknowledge.
    peer.send(&[1]);
    peer.expect_eof();

    // The cluster still serves.
    let acquire = fairlock(["acquire", "--servers", &cluster.list(), "k"]);
    assert_eq!(outcome(acquire).code, 0);
}
