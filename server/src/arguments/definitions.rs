//! The subcommands, their options and their help. The options of `serve` are generated in
//! `settings`.

use crate::bench::WorkloadName;
use crate::exit;
use crate::settings::Given;
use crate::values::{self, KeyArg, PrefixArg};
use clap::{ArgGroup, Args, CommandFactory, Parser, Subcommand, ValueEnum};
use fairlock::__internal::protocol::Wait;
use fairlock::{DEFAULT_LEASE, Token};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Parser, Debug)]
#[command(
    name = "fairlock",
    version,
    about = "Distributed FIFO locks with leases and fencing tokens",
    after_help = MAIN_HELP,
    subcommand_required = true,
    infer_subcommands = false
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Subcommand, Debug)]
pub(crate) enum CliCommand {
    /// Start a server (the default command)
    #[command(after_long_help = SERVE_HELP)]
    Serve(ServeArgs),
    /// Run a command while holding a lock
    #[command(after_long_help = RUN_HELP)]
    Run(RunArgs),
    /// Campaign in an election, and run a command as the leader
    #[command(after_long_help = ELECT_HELP)]
    Elect(ElectArgs),
    /// Show or follow the leader of an election
    #[command(after_long_help = LEADER_HELP)]
    Leader(LeaderArgs),
    /// Show the status of every cluster node
    #[command(after_long_help = STATUS_HELP)]
    Status(StatusArgs),
    /// Move the active role to another node
    #[command(after_long_help = HANDOFF_HELP)]
    Handoff(HandoffArgs),
    /// List, add or remove the members of a Raft cluster
    #[command(after_long_help = MEMBER_HELP)]
    Member(MemberArgs),
    /// Turn a stopped node's data directory into a Raft cluster of one voter
    #[cfg(feature = "raft")]
    Recover(crate::recover::RecoverArgs),
    /// Show a lock's holders
    #[command(after_long_help = KEYS_HELP)]
    Inspect(KeyQuery),
    /// List held locks, sorted by key
    #[command(after_long_help = KEYS_HELP, aliases = ["list", "ls"])]
    Locks(LocksArgs),
    /// Acquire a lock and print its fencing token
    #[command(after_long_help = ACQUIRE_HELP)]
    Acquire(AcquireArgs),
    /// Renew a lock's lease
    Renew(RenewArgs),
    /// Release a lock by its fencing token, or by force
    #[command(alias = "unlock")]
    Release(ReleaseArgs),
    /// Revoke a lock, but keep its key held until the holder stops or its lease ends
    #[command(after_long_help = EVICT_HELP)]
    Evict(EvictArgs),
    /// List a lock's waiters in queue order
    #[command(after_long_help = KEYS_HELP)]
    Waiters(KeyQuery),
    /// Benchmark a server
    #[command(after_long_help = BENCH_HELP)]
    Bench(BenchArgs),
    /// Demonstrate queueing, leases, fencing and failover in about ten seconds
    Demo(DemoArgs),
    /// Hash a password for the users file
    #[command(after_long_help = HASH_SECRET_HELP)]
    HashSecret,
    /// Generate man pages
    Man(ManArgs),
    /// Generate shell completions
    #[command(after_long_help = COMPLETIONS_HELP)]
    Completions(CompletionsArgs),
}

impl CliCommand {
    /// Whether the command connects to a server and reads the client environment variables.
    pub(crate) fn is_client(&self) -> bool {
        match self {
            CliCommand::Run(_)
            | CliCommand::Elect(_)
            | CliCommand::Leader(_)
            | CliCommand::Status(_)
            | CliCommand::Handoff(_)
            | CliCommand::Member(_)
            | CliCommand::Inspect(_)
            | CliCommand::Locks(_)
            | CliCommand::Acquire(_)
            | CliCommand::Renew(_)
            | CliCommand::Release(_)
            | CliCommand::Evict(_)
            | CliCommand::Waiters(_)
            | CliCommand::Bench(_) => true,
            CliCommand::Serve(_)
            | CliCommand::Demo(_)
            | CliCommand::HashSecret
            | CliCommand::Man(_)
            | CliCommand::Completions(_) => false,
            #[cfg(feature = "raft")]
            CliCommand::Recover(_) => false,
        }
    }
}

const MAIN_HELP: &str = "\
Without a command, `fairlock [OPTIONS]` runs `fairlock serve [OPTIONS]`. Connection options such \
as --servers can precede or follow the command. Durations are seconds, or have a unit: 500ms, 30s, \
5m, 2h, 1d.\n\n\
Exit codes: 0 success, 1 other error, 64 invalid arguments, 69 server unreachable, \
74 lock lost or token stale, 75 lock not acquired, 77 request refused.";

const SERVE_HELP: &str = "\
Flags override environment variables, which override the configuration file.\n\n\
Once ready, the server prints `listening on ADDRESS` to standard output. Port 0 selects a free \
port. SIGHUP reloads the secret, users and TLS files. SIGINT or SIGTERM starts a graceful \
shutdown. --check binds and writes nothing, so it can run beside the server.\n\n\
To form a cluster, give every node the same --cluster-mode and --peers, and its own --node, for \
example `fairlock serve --cluster-mode raft --peers a:7420,b:7420,c:7420 --node a:7420`. One node \
is active and replicates to the others. In Raft mode, only a majority grants. In priority mode, the \
first available node in the list grants, so both sides of a network partition may grant the same \
lock. Nodes on different hosts need authentication, such as --secret-file.";

const STATUS_HELP: &str = "\
Queries the given servers and all their peers. STANDBYS lists the synchronized replicas. \
An unreachable node is shown as `down`, a full one as `busy`, and one that rejects the login or \
fails TLS as `error`.\n\n\
Exits with 69 if no node returns its status, or with 77 if the first of them refused the query. \
Exits with 1 if no active node answers, there is more than one cluster or active node, or a node \
rejects the login, fails TLS, is misconfigured, has different users, cannot dial a running peer, \
waits for absent peers or cannot write its journal. Otherwise it exits with 0, even if some nodes \
are down or busy, or it warns that a standby relays clients.";

const HANDOFF_HELP: &str = "\
Returns once the new node serves, and prints its address. Locks and queues are kept. \
Higher-priority nodes do not take the role back until the active node changes again, for example \
by a handoff to the first node. Requires the shared secret, or a user with every permission on \
every key.\n\n\
Exits with 77 if the node is unknown, is not synced or fails to take over.";

const MEMBER_HELP: &str = "\
Prints the members in priority order. LAG counts log entries. Requires the shared secret, or a user \
with every permission on every key.\n\n\
Before `add`, start the node with an empty data directory and with itself and the current members \
in --peers. `add` also replaces a member that has lost its data directory. After `remove`, stop the \
node.";

const RUN_HELP: &str = "\
COMMAND runs with FAIRLOCK_KEY and FAIRLOCK_TOKEN in its environment. \
With --also, FAIRLOCK_TOKENS has the token of KEY, followed by the others in argument order. \
With --slots, FAIRLOCK_SLOT has a number from 0, and FAIRLOCK_KEY is KEY:slot:NUMBER. \
The job consists of COMMAND and its descendants, except those that call setsid. Once the job is \
told to stop, it also includes those whose parent is still running, as under `su -c`. \
Signals are forwarded to COMMAND, and a terminating one to the rest of the job once COMMAND has \
exited. The lock is released when the whole job has exited. \
If `fairlock run` is killed, the job is killed too.\n\n\
If the lease is not renewed in time, the job receives SIGTERM with 1/8 of the lease left and \
SIGKILL with 1/16 left. After a forced release, lost server state or split brain, another \
client may hold the lock while COMMAND is still running. To protect a read-modify-write, record \
FAIRLOCK_TOKEN at the resource before reading, and check it atomically with the write.\n\n\
Exits with the exit code of COMMAND, or: 64 invalid arguments, 69 server unreachable, \
74 lock lost, 75 lock not acquired, 77 request refused, 126 COMMAND not executable, \
127 COMMAND not found, 128+N terminated by signal N.";

const ELECT_HELP: &str = "\
Like `fairlock run`, with the same environment, signals and exit codes, but publishes VALUE while \
COMMAND runs. Without --wait or --no-wait, a waiting candidate outlasts any outage, even with \
--retry-for. A leader that loses its lock stops the job, exits with 74 and does not campaign again.";

const LEADER_HELP: &str = "\
Prints the leader's value, or - if it has none, and exits with 1 if there is no leader. With \
--watch, prints one line per change until interrupted; an empty line means that there is no leader.";

const EVICT_HELP: &str = "\
The holder is notified at once, and cannot renew the lock. The key stays held until the holder \
releases it or its lease ends, and --min-hold still applies. To free the key at once, use \
`fairlock release --force`.\n\n\
Exits with 74 if there is no holder to evict.";

const ACQUIRE_HELP: &str = "\
The lock stays held until `fairlock release KEY TOKEN` or until its lease expires. \
Use `fairlock renew KEY TOKEN` to extend the lease. Exits with 75 if the lock was not acquired.";

const KEYS_HELP: &str = "\
Keys are shell-quoted where necessary. Keys with unprintable bytes are percent-encoded. \
In JSON, tokens are strings, and a key that is not valid UTF-8 is hex-encoded in `key_hex`.";

const HASH_SECRET_HELP: &str = "\
Prints a `secret_hash` line for the file given to `fairlock serve --users-file`. On a terminal, \
prompts for the password twice without echo. Otherwise reads it from standard input, ignoring one \
trailing newline. Clients authenticate with the secret USER:PASSWORD.";

const BENCH_HELP: &str = "\
Runs all workloads by default, against the first server address, which must be the active node. \
Ignores --namespace and --name. \
The held, queue and expiry workloads are sized by --count; the others run for --seconds. \
Passing --connections, --depth or --rate without --workload runs one workload of uncontended locks. \
A pair is one acquire and one release. Ctrl+C stops the benchmark and prints partial results.";

const COMPLETIONS_HELP: &str = "\
To enable completions in the current shell, run `source <(fairlock completions bash)`, \
`source <(fairlock completions zsh)` or `fairlock completions fish | source`.";

#[derive(Args, Debug)]
pub(crate) struct ServeArgs {
    /// Validate the settings and the files that they name, and exit [default: off]
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) settings: Given,
}

/// Connection options shared by all client commands.
#[derive(Args, Debug, Clone)]
pub(crate) struct ConnectionOptions {
    /// Addresses or a fairlock:// URL [env: FAIRLOCK_SERVERS] [default: 127.0.0.1:7420]
    // No `env`, because the variable may contain a secret and the flag may not.
    #[arg(long, value_name = "HOST:PORT,...", value_parser = values::addresses)]
    pub(crate) servers: Option<String>,
    /// Prefix added to every key [default: none]
    #[arg(long, value_name = "PREFIX", env = "FAIRLOCK_NAMESPACE")]
    pub(crate) namespace: Option<String>,
    /// Name shown in lists of holders and waiters [default: HOSTNAME:PID]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// File containing the shared secret or USER:PASSWORD [default: none]
    ///
    /// Alternatively, set FAIRLOCK_SECRET or FAIRLOCK_SECRET_FILE.
    // No `env`: the library reads both variables, and only this flag overrides FAIRLOCK_SECRET.
    #[arg(long, value_name = "FILE")]
    pub(crate) secret_file: Option<PathBuf>,
    /// PEM file of trusted CA certificates; implies --tls [default: system CAs]
    #[arg(long, value_name = "FILE", env = "FAIRLOCK_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// PEM client certificate for mutual TLS; implies --tls [default: none]
    #[arg(long, value_name = "FILE", env = "FAIRLOCK_CERT_FILE")]
    pub(crate) cert_file: Option<PathBuf>,
    /// PEM private key for --cert-file [default: none]
    #[arg(long, value_name = "FILE", env = "FAIRLOCK_KEY_FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Name to verify in server certificates; implies --tls [default: the host of each address]
    #[arg(long, value_name = "NAME", env = "FAIRLOCK_SERVER_NAME")]
    #[arg(value_parser = values::addresses, hide_env_values = true)]
    pub(crate) server_name: Option<String>,
    /// Connect with TLS [default: off]
    #[arg(long, env = "FAIRLOCK_TLS")]
    pub(crate) tls: bool,
}

/// Options shared by `run`, `elect` and `acquire`.
#[derive(Args, Debug, Clone)]
pub(crate) struct LockOptions {
    /// Time until the lock expires unless renewed
    #[arg(long, alias = "ttl", value_name = "DURATION", default_value = format!("{DEFAULT_LEASE:?}"))]
    #[arg(value_parser = values::lease, allow_hyphen_values = true)]
    pub(crate) lease: Duration,
    /// Maximum time to wait for the lock; 0 means no limit
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "0",
        conflicts_with = "no_wait"
    )]
    #[arg(value_parser = values::wait, allow_hyphen_values = true)]
    wait: Wait,
    /// Like --wait, but must be greater than 0 [default: none]
    #[arg(short = 'w', long = "timeout", value_name = "DURATION", conflicts_with_all = ["wait", "no_wait"])]
    #[arg(value_parser = values::limited_wait, allow_hyphen_values = true)]
    limited_wait: Option<Wait>,
    /// Fail immediately if the lock is held [default: off]
    #[arg(short, long, aliases = ["nonblock", "nonblocking", "nb"])]
    no_wait: bool,
    /// Exit code if the lock is not acquired; 0 also omits the message
    #[arg(short = 'E', long, value_name = "CODE", allow_hyphen_values = true)]
    #[arg(alias = "conflict-exit-code", default_value_t = exit::NOT_ACQUIRED)]
    pub(crate) timeout_code: u8,
    /// Keep the key held this long after the grant, even if it is released sooner
    #[arg(long, value_name = "DURATION", default_value = "0")]
    #[arg(value_parser = values::duration, allow_hyphen_values = true)]
    pub(crate) min_hold: Duration,
    /// How long to retry while no server is reachable, limited by --wait [default: 3s]
    #[arg(long, value_name = "DURATION")]
    #[arg(value_parser = values::duration, allow_hyphen_values = true)]
    pub(crate) retry_for: Option<Duration>,
}

impl LockOptions {
    pub(crate) fn wait(&self) -> Wait {
        if self.no_wait {
            return Wait::No;
        }
        self.limited_wait.unwrap_or(self.wait)
    }
}

/// Options of the commands that stay connected while they hold the lock.
#[derive(Args, Debug, Clone, Copy)]
pub(crate) struct DisconnectOptions {
    /// Let the server end the lock this long after this process has disconnected, as when it is
    /// killed; at least 1 second, and more than a failover takes [default: off]
    #[arg(long, value_name = "DURATION", value_parser = values::lease, allow_hyphen_values = true)]
    pub(crate) release_after_disconnect: Option<Duration>,
}

/// Selects the kind of lock, and its value.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ModeOptions {
    /// Take a shared (read) lock [default: exclusive]
    #[arg(short, long, conflicts_with = "limit")]
    pub(crate) shared: bool,
    /// Take an exclusive lock; accepted for compatibility with flock(1) [default: on]
    #[arg(short = 'x', short_alias = 'e', long, hide = true, conflicts_with_all = ["shared", "limit"])]
    exclusive: bool,
    /// Take a permit of a semaphore that has N of them [default: none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(allow_hyphen_values = true)]
    pub(crate) limit: Option<u32>,
    /// Take N permits at once, from 1 to --limit [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(allow_hyphen_values = true, requires = "limit", conflicts_with_all = ["shared", "exclusive"])]
    pub(crate) weight: Option<u32>,
    /// Publish up to 512 bytes with the grant, such as its owner or a note [default: none]
    #[arg(long, value_name = "TEXT")]
    pub(crate) value: Option<String>,
    /// Set by `elect`.
    #[arg(skip)]
    pub(crate) is_campaign: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ElectArgs {
    #[command(flatten)]
    connection: ConnectionOptions,
    #[command(flatten)]
    acquire: LockOptions,
    #[command(flatten)]
    disconnect: DisconnectOptions,
    /// Key of the election
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Value to publish as the leader, such as an address; 1 to 512 bytes
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    value: String,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_names = ["COMMAND", "ARG"])]
    command: Vec<OsString>,
}

impl From<ElectArgs> for RunArgs {
    fn from(elect: ElectArgs) -> RunArgs {
        RunArgs {
            connection: elect.connection,
            acquire: elect.acquire,
            disconnect: elect.disconnect,
            mode: ModeOptions {
                value: Some(elect.value),
                is_campaign: true,
                ..ModeOptions::default()
            },
            keep_alive: true,
            no_keep_alive: false,
            max_hold: None,
            close: false,
            on_lost: OnLost::Stop,
            lost_code: exit::LOST,
            also: Vec::new(),
            slots: None,
            key: elect.key,
            command: elect.command,
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct LeaderArgs {
    #[command(flatten)]
    pub(crate) query: KeyQuery,
    /// Print every change until interrupted [default: off]
    #[arg(long)]
    pub(crate) watch: bool,
}

/// A job may have to try every slot, so their number is limited. It suffices for Snowflake IDs.
const MAX_SLOTS: i64 = 1024;

#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    #[command(flatten)]
    pub(crate) acquire: LockOptions,
    #[command(flatten)]
    pub(crate) mode: ModeOptions,
    #[command(flatten)]
    pub(crate) disconnect: DisconnectOptions,
    /// Renew the lease while COMMAND runs; requires a lease of at least 1 second [default: on]
    #[arg(long, overrides_with = "no_keep_alive")]
    keep_alive: bool,
    /// Do not renew; COMMAND must end within 7/8 of the lease [default: off]
    #[arg(long)]
    no_keep_alive: bool,
    /// Stop renewing the lease this long after the grant [default: no limit]
    #[arg(long, value_name = "DURATION", conflicts_with = "no_keep_alive")]
    #[arg(value_parser = values::lease, allow_hyphen_values = true)]
    max_hold: Option<Duration>,
    /// Release the lock when COMMAND exits, and leave its background processes running [default: off]
    #[arg(short = 'o', long)]
    pub(crate) close: bool,
    /// Action to take if the lock is lost
    #[arg(long, value_name = "ACTION", value_enum, default_value_t = OnLost::Stop)]
    pub(crate) on_lost: OnLost,
    /// Exit code if the lock is lost
    #[arg(long, value_name = "CODE", default_value_t = exit::LOST, allow_hyphen_values = true)]
    pub(crate) lost_code: u8,
    /// Lock this key too, in one lock set; can be repeated [default: none]
    // This is an option because further positional keys would swallow the start of a command that
    // lacks its `--`.
    #[arg(long, value_name = "KEY", value_parser = key_parser())]
    also: Vec<KeyArg>,
    /// Hold one of N slots, numbered in FAIRLOCK_SLOT [default: none]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MAX_SLOTS))]
    #[arg(allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["shared", "exclusive", "limit", "weight", "also"])]
    pub(crate) slots: Option<u32>,
    /// Lock key
    #[arg(value_parser = key_parser())]
    pub(crate) key: KeyArg,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_names = ["COMMAND", "ARG"])]
    pub(crate) command: Vec<OsString>,
}

impl RunArgs {
    /// Returns the positional key, followed by those of `--also`.
    pub(crate) fn keys(&self) -> Vec<KeyArg> {
        [std::slice::from_ref(&self.key), &self.also].concat()
    }

    /// Returns whether the lease is renewed. The field `keep_alive` is not needed for that: its
    /// flag only makes clap ignore an earlier `--no-keep-alive`.
    pub(crate) fn keep_alive(&self) -> bool {
        !self.no_keep_alive
    }

    /// Returns the longest time for which the lock can be relied on without a server's reply.
    pub(crate) fn effective_lease(&self) -> Duration {
        let delay = self.disconnect.release_after_disconnect;
        self.acquire.lease.min(delay.unwrap_or(Duration::MAX))
    }

    pub(crate) fn renewal(&self) -> Renewal {
        match self.max_hold {
            Some(max_hold) => Renewal::For(max_hold),
            None if self.keep_alive() => Renewal::Unlimited,
            None => Renewal::Off,
        }
    }
}

/// How long a lease is renewed automatically.
#[derive(Clone, Copy)]
pub(crate) enum Renewal {
    Off,
    Unlimited,
    For(Duration),
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLost {
    /// Stop COMMAND: SIGTERM, then SIGKILL
    Stop,
    /// Print a warning and let COMMAND continue
    Ignore,
}

#[derive(Args, Debug)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    #[command(flatten)]
    pub(crate) acquire: LockOptions,
    #[command(flatten)]
    pub(crate) mode: ModeOptions,
    /// Lock key
    #[arg(value_parser = key_parser())]
    pub(crate) key: KeyArg,
}

#[derive(Args, Debug)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// New lease, measured from now; never shortens the current lease
    #[arg(long, alias = "ttl", value_name = "DURATION", default_value = format!("{DEFAULT_LEASE:?}"))]
    #[arg(value_parser = values::lease, allow_hyphen_values = true)]
    pub(crate) lease: Duration,
    /// Lock key
    #[arg(value_parser = key_parser())]
    pub(crate) key: KeyArg,
    /// Fencing token printed by `acquire`
    #[arg(value_parser = values::token, allow_hyphen_values = true)]
    pub(crate) token: Token,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("filter").multiple(true).requires("force").conflicts_with("key")))]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Lock key
    #[arg(value_parser = key_parser(), required_unless_present = "filter")]
    pub(crate) key: Option<KeyArg>,
    /// Fencing token printed by `acquire` or `inspect`
    #[arg(value_parser = values::token, allow_negative_numbers = true)]
    #[arg(required_unless_present_any = ["force", "filter"])]
    pub(crate) token: Option<Token>,
    /// Release all current holders without their tokens, ignoring --min-hold [default: off]
    #[arg(long, conflicts_with = "token")]
    force: bool,
    /// With --force, instead of KEY: select the locks of this user [default: any user]
    #[arg(long, value_name = "NAME", value_parser = values::user, group = "filter")]
    pub(crate) user: Option<String>,
    /// With --force, instead of KEY: select the keys with this prefix [default: all keys]
    // Parsed as a key, so that an unset shell variable does not select every lock.
    #[arg(long, value_name = "PREFIX", value_parser = key_parser(), group = "filter")]
    pub(crate) prefix: Option<KeyArg>,
    /// Release the selected locks, instead of only listing them [default: off]
    #[arg(long, requires = "filter", conflicts_with = "key")]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("filter").multiple(true).conflicts_with("key")))]
pub(crate) struct EvictArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Lock key
    #[arg(value_parser = key_parser(), required_unless_present = "filter")]
    pub(crate) key: Option<KeyArg>,
    /// Fencing token of one holder, printed by `inspect` [default: all current holders]
    #[arg(value_parser = values::token, allow_negative_numbers = true)]
    pub(crate) token: Option<Token>,
    /// Instead of KEY: select the locks of this user [default: any user]
    #[arg(long, value_name = "NAME", value_parser = values::user, group = "filter")]
    pub(crate) user: Option<String>,
    /// Instead of KEY: select the keys with this prefix [default: all keys]
    // Parsed as a key, so that an unset shell variable does not select every lock.
    #[arg(long, value_name = "PREFIX", value_parser = key_parser(), group = "filter")]
    pub(crate) prefix: Option<KeyArg>,
    /// Evict the selected locks, instead of only listing them [default: off]
    #[arg(long, requires = "filter", conflicts_with = "key")]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
pub(crate) struct KeyQuery {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Print JSON [default: off]
    #[arg(long)]
    pub(crate) json: bool,
    /// Lock key
    #[arg(value_parser = key_parser())]
    pub(crate) key: KeyArg,
}

#[derive(Args, Debug)]
pub(crate) struct LocksArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// List only keys with this prefix [default: all keys]
    #[arg(long, value_name = "PREFIX", value_parser = prefix_parser())]
    pub(crate) prefix: Option<PrefixArg>,
    /// List every grant of this user, instead of one grant of each key [default: any user]
    #[arg(long, value_name = "NAME", value_parser = values::user)]
    pub(crate) user: Option<String>,
    /// List only keys that have waiters [default: off]
    #[arg(long)]
    pub(crate) waiting: bool,
    /// Print JSON [default: off]
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct HandoffArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Print JSON [default: off]
    #[arg(long)]
    pub(crate) json: bool,
    /// The node's --node or --advertise value [default: the highest-priority synced standby]
    #[arg(value_name = "HOST:PORT", value_parser = values::node)]
    pub(crate) address: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct MemberArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Print JSON [default: off]
    #[arg(long)]
    pub(crate) json: bool,
    /// Operation to perform
    #[arg(value_enum)]
    pub(crate) action: MemberAction,
    /// The --node value of the node to add or remove
    #[arg(value_name = "HOST:PORT", value_parser = values::node)]
    pub(crate) address: Option<String>,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
pub(crate) enum MemberAction {
    /// List the members
    List,
    /// Add a running node, and wait until it votes
    Add,
    /// Remove a member
    Remove,
}

#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Print JSON, one line per update [default: off]
    #[arg(long)]
    pub(crate) json: bool,
    /// Refresh every second until interrupted [default: off]
    #[arg(long)]
    pub(crate) watch: bool,
}

#[derive(Args, Debug)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    pub(crate) connection: ConnectionOptions,
    /// Number of connections [default: depends on the workload]
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) connections: Option<u32>,
    /// Requests in flight per connection [default: depends on the workload]
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) depth: Option<u32>,
    /// Comma-separated workloads to run [default: all]
    #[arg(long, value_name = "NAME,...", value_enum, value_delimiter = ',')]
    pub(crate) workload: Vec<WorkloadName>,
    /// Start this many pairs per second, at random times [default: as many as possible]
    #[arg(
        long,
        value_name = "N",
        conflicts_with = "workload",
        allow_hyphen_values = true
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(10..))]
    pub(crate) rate: Option<u32>,
    /// Number of keys or waiters for held, queue and expiry [default: depends on the workload]
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) count: Option<u32>,
    /// Length of each key
    #[arg(
        long,
        value_name = "BYTES",
        default_value = "20",
        allow_hyphen_values = true
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(20..=512))]
    pub(crate) key_bytes: u16,
    /// Duration of each timed workload
    #[arg(long, value_name = "DURATION", default_value = "3s")]
    #[arg(value_parser = bench_seconds, allow_hyphen_values = true)]
    pub(crate) seconds: Duration,
    /// Print JSON [default: off]
    #[arg(long)]
    pub(crate) json: bool,
}

fn bench_seconds(text: &str) -> Result<Duration, &'static str> {
    match values::lease(text)? {
        time if time > Duration::from_secs(3600) => Err("must be at most 3600 seconds"),
        time => Ok(time),
    }
}

#[derive(Args, Debug)]
pub(crate) struct DemoArgs {
    /// Skip the pauses between steps [default: off]
    #[arg(long)]
    pub(crate) fast: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ManArgs {
    /// Write one page per command to this directory [default: print fairlock.1 to standard output]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct CompletionsArgs {
    /// Target shell
    #[arg(value_enum)]
    pub(crate) shell: Shell,
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Parses from `OsString` because keys need not be UTF-8.
fn key_parser() -> impl clap::builder::TypedValueParser<Value = KeyArg> {
    use clap::builder::TypedValueParser as _;
    clap::builder::OsStringValueParser::new().try_map(|text| values::key(&text))
}

fn prefix_parser() -> impl clap::builder::TypedValueParser<Value = PrefixArg> {
    use clap::builder::TypedValueParser as _;
    clap::builder::OsStringValueParser::new().try_map(|text| values::prefix(&text))
}

/// Returns the definition of the whole command line.
pub(crate) fn command() -> clap::Command {
    Cli::command()
}

pub(super) fn connection_options() -> clap::Command {
    ConnectionOptions::augment_args(clap::Command::new("connection"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ArgAction;

    #[test]
    fn definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn options_document_defaults() {
        for subcommand in command().get_subcommands() {
            for argument in subcommand.get_arguments() {
                if argument.is_positional()
                    || argument.is_required_set()
                    || matches!(argument.get_action(), ArgAction::Help | ArgAction::Version)
                {
                    continue;
                }

                let help = argument
                    .get_help()
                    .map(ToString::to_string)
                    .unwrap_or_default();
                let has_default = !argument.get_default_values().is_empty()
                    && !argument.is_hide_default_value_set();

                assert!(
                    has_default || help.contains("[default: "),
                    "{} --{} has no documented default: {help}",
                    subcommand.get_name(),
                    argument.get_id()
                );
            }
        }
    }
}
